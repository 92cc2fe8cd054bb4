# An etcd cluster across zones. Apply this file unchanged in each cluster: docs/guides/run-a-database-across-zones.md.
apiVersion: v1
kind: Service
metadata: { name: etcd }
spec:
  clusterIP: None
  publishNotReadyAddresses: true          # members look for each other before they are ready
  selector: { app: etcd }
  ports: [{ name: client, port: 2379 }, { name: peer, port: 2380 }]
---
apiVersion: apps/v1
kind: StatefulSet
metadata: { name: etcd }
spec:
  serviceName: etcd
  replicas: 2
  podManagementPolicy: Parallel
  selector: { matchLabels: { app: etcd } }
  template:
    metadata: { labels: { app: etcd } }
    spec:
      containers:
        - name: etcd
          image: localhost/etcd:1
          command: [etcd]
          env:
            - { name: POD, valueFrom: { fieldRef: { fieldPath: metadata.name } } }
            - { name: NAMESPACE, valueFrom: { fieldRef: { fieldPath: metadata.namespace } } }
            - { name: ZONE, valueFrom: { fieldRef: { fieldPath: "metadata.annotations['ursa.io/zone']" } } }
            - { name: HOST, value: $(POD).etcd.$(NAMESPACE).svc.$(ZONE).mesh.local }
          args:
            - --name=$(POD)-$(ZONE)
            - --data-dir=/data/etcd
            - --listen-peer-urls=http://0.0.0.0:2380
            - --listen-client-urls=http://0.0.0.0:2379
            - --initial-advertise-peer-urls=http://$(HOST):2380
            - --advertise-client-urls=http://$(HOST):2379
            - "--initial-cluster=\
              etcd-0-kube-1=http://etcd-0.etcd.$(NAMESPACE).svc.kube-1.mesh.local:2380,\
              etcd-1-kube-1=http://etcd-1.etcd.$(NAMESPACE).svc.kube-1.mesh.local:2380,\
              etcd-0-kube-2=http://etcd-0.etcd.$(NAMESPACE).svc.kube-2.mesh.local:2380,\
              etcd-1-kube-2=http://etcd-1.etcd.$(NAMESPACE).svc.kube-2.mesh.local:2380,\
              machine=http://etcd.svc.vm.mesh.local:2380"
          readinessProbe: { httpGet: { path: /readyz, port: 2379 }, periodSeconds: 1, timeoutSeconds: 3 }
          volumeMounts: [{ name: data, mountPath: /data }]
  volumeClaimTemplates:
    - metadata: { name: data }
      spec: { accessModes: [ReadWriteOnce], resources: { requests: { storage: 1Gi } } }
