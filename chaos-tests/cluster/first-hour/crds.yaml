# The kinds of the Prometheus Operator and of OpenShift that the application uses, without their schemas and controllers.
apiVersion: v1
kind: List
items:
  - apiVersion: apiextensions.k8s.io/v1
    kind: CustomResourceDefinition
    metadata: { name: podmonitors.monitoring.coreos.com }
    spec:
      group: monitoring.coreos.com
      names: { kind: PodMonitor, plural: podmonitors }
      scope: Namespaced
      versions: &versions
        - { name: v1, served: true, storage: true, schema: { openAPIV3Schema: { type: object, x-kubernetes-preserve-unknown-fields: true } } }
  - apiVersion: apiextensions.k8s.io/v1
    kind: CustomResourceDefinition
    metadata: { name: routes.route.openshift.io }
    spec: { group: route.openshift.io, names: { kind: Route, plural: routes }, scope: Namespaced, versions: *versions }
