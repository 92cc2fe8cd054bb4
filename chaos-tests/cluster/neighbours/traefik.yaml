# Traefik in kube-system, as in k3s, with its default of calling Pods at their addresses.
apiVersion: v1
kind: List
items:
  - apiVersion: v1
    kind: ServiceAccount
    metadata:
      name: traefik-$NAMESPACE
      namespace: kube-system
      ownerReferences: &owner [{ apiVersion: v1, kind: Namespace, name: $NAMESPACE, uid: $OWNER }]
  - apiVersion: rbac.authorization.k8s.io/v1
    kind: Role
    metadata: { name: traefik, namespace: $NAMESPACE }
    rules:
      - { apiGroups: ["", discovery.k8s.io, networking.k8s.io], resources: [services, secrets, endpointslices, ingresses], verbs: [get, list, watch] }
  - apiVersion: rbac.authorization.k8s.io/v1
    kind: RoleBinding
    metadata: { name: traefik, namespace: $NAMESPACE }
    roleRef: { apiGroup: rbac.authorization.k8s.io, kind: Role, name: traefik }
    subjects: [{ kind: ServiceAccount, name: traefik-$NAMESPACE, namespace: kube-system }]
  - apiVersion: networking.k8s.io/v1
    kind: Ingress
    metadata: { name: web, namespace: $NAMESPACE }
    spec:
      rules: [{ http: { paths: [{ path: /, pathType: Prefix, backend: { service: { name: web, port: { number: 80 } } } }] } }]
  - apiVersion: v1
    kind: Pod
    metadata:
      name: traefik-$NAMESPACE
      namespace: kube-system
      ownerReferences: *owner
      labels: { kuma.io/sidecar-injection: enabled, kuma.io/mesh: $MESH }
      annotations: { kuma.io/gateway: enabled }
    spec:
      serviceAccountName: traefik-$NAMESPACE
      terminationGracePeriodSeconds: 1
      containers:
        - name: app
          image: $SHELL_IMAGE
          command:
            - /traefik
            - --global.checkNewVersion=false
            - --entryPoints.web.address=:8000
            - --providers.kubernetesIngress.namespaces=$NAMESPACE
            - --providers.kubernetesIngress.disableClusterScopeResources=true
          readinessProbe: { tcpSocket: { port: 8000 }, periodSeconds: 1 }
          volumeMounts: [{ name: program, mountPath: /traefik, readOnly: true }]
      volumes: [{ name: program, hostPath: { path: $TRAEFIK_BIN, type: File } }]
