# A nightly job. The test chooses an hour that is far away.
apiVersion: batch/v1
kind: CronJob
metadata: { name: invoices, namespace: shop }
spec:
  schedule: 0 $HOUR * * *
  timeZone: Etc/UTC
  jobTemplate:
    spec:
      backoffLimit: 0
      template:
        metadata: { labels: { app.kubernetes.io/name: invoices, app.kubernetes.io/instance: shop } }
        spec:
          restartPolicy: Never
          containers: [{ name: invoices, image: localhost/shop:1, command: [shop, call, "grpc://pay:9000"] }]
