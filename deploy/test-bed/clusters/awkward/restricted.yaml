# Imitates OpenShift's security context constraints `restricted-v2` and `nonroot-v2`. The API server enforces the Pod security level `restricted` too.
# Unlike in OpenShift, all namespaces have the same range, and the rights of a Pod's creator do not count.
#
# Charts recognise OpenShift by this API group.
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata: { name: securitycontextconstraints.security.openshift.io }
spec:
  group: security.openshift.io
  scope: Cluster
  names: { kind: SecurityContextConstraints, plural: securitycontextconstraints }
  versions: [{ name: v1, served: true, storage: true, schema: { openAPIV3Schema: { type: object } } }]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata: { name: "system:openshift:scc:nonroot-v2" }
rules: [{ apiGroups: [security.openshift.io], resources: [securitycontextconstraints], resourceNames: [nonroot-v2], verbs: [use] }]
---
apiVersion: admissionregistration.k8s.io/v1
kind: MutatingWebhookConfiguration
metadata: { name: 0-constraints }      # webhooks run in the order of these names
webhooks:
  - name: constraints.test-bed.test
    admissionReviewVersions: [v1]
    sideEffects: None
    reinvocationPolicy: IfNeeded
    timeoutSeconds: 30
    rules: [{ apiGroups: [""], apiVersions: [v1], operations: [CREATE], resources: [pods, namespaces] }]
    namespaceSelector: { matchExpressions: [{ key: kubernetes.io/metadata.name, operator: NotIn, values: [kube-system] }] }
    clientConfig: { caBundle: CA_BUNDLE, url: "https://127.0.0.1:8444/constraints" }
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata: { name: restricted-v2 }
spec:
  matchConstraints:
    resourceRules: [{ apiGroups: [""], apiVersions: [v1], operations: [CREATE], resources: [pods] }]
    namespaceSelector: { matchExpressions: [{ key: kubernetes.io/metadata.name, operator: NotIn, values: [kube-system] }] }
  variables:
    - name: outside
      expression: >-
        ((object.spec.containers + object.spec.?initContainers.orValue([])).map(c, c.securityContext.runAsUser) + [object.spec.securityContext.fsGroup])
        .filter(id, id < 1000650000 || id > 1000659999)
  validations:
    - expression: >-
        size(variables.outside) == 0 || authorizer.serviceAccount(request.namespace, object.spec.serviceAccountName)
        .group('security.openshift.io').resource('securitycontextconstraints').namespace(request.namespace).name('nonroot-v2').check('use').allowed()
      messageExpression: >-
        'unable to validate against any security context constraint: runAsUser or fsGroup: Invalid value: ' + string(variables.outside[0]) +
        ': must be in the ranges: [1000650000, 1000659999]'
      reason: Forbidden
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata: { name: restricted-v2 }
spec: { policyName: restricted-v2, validationActions: [Deny] }
