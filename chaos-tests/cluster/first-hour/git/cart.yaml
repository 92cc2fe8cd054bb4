# An HTTP service that is released by switching its selector to another color.
apiVersion: v1
kind: Service
metadata: { name: cart, namespace: shop }
spec:
  type: ClusterIP
  selector: { app.kubernetes.io/name: cart, app.kubernetes.io/instance: shop, color: blue }
  ports:
    - { name: http, port: 80, targetPort: http, protocol: TCP }
