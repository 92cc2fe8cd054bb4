# The suite makes its own namespaces, and cannot label them. This puts them into the mesh.
apiVersion: admissionregistration.k8s.io/v1
kind: MutatingAdmissionPolicy
metadata: { name: conformance-sidecars }
spec:
  matchConstraints:
    resourceRules: [{ apiGroups: [""], apiVersions: [v1], operations: [CREATE], resources: [namespaces] }]
  matchConditions: [{ name: of-the-suite, expression: "object.metadata.name.startsWith('mcs-conformance-')" }]
  reinvocationPolicy: Never
  mutations:
    - patchType: ApplyConfiguration
      applyConfiguration: { expression: "Object{metadata: Object.metadata{labels: {'kuma.io/sidecar-injection': 'enabled'}}}" }
---
apiVersion: admissionregistration.k8s.io/v1
kind: MutatingAdmissionPolicyBinding
metadata: { name: conformance-sidecars }
spec: { policyName: conformance-sidecars }
