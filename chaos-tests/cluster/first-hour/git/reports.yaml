# A rare caller without a Service. It calls only when the test tells it to.
apiVersion: apps/v1
kind: Deployment
metadata: { name: reports, namespace: shop }
spec:
  replicas: 1
  selector: { matchLabels: &labels { app.kubernetes.io/name: reports, app.kubernetes.io/instance: shop } }
  template:
    metadata: { labels: *labels }
    spec:
      containers:
        - name: reports
          image: localhost/shop:1
          command: [shop, visit]
