# A webhook that runs after Ursa's, and puts an init container first.
apiVersion: admissionregistration.k8s.io/v1
kind: MutatingWebhookConfiguration
metadata: { name: zz-agent }           # webhooks run in the order of these names
webhooks:
  - name: agent.test-bed.test
    admissionReviewVersions: [v1]
    sideEffects: None
    timeoutSeconds: 30
    rules: [{ apiGroups: [""], apiVersions: [v1], operations: [CREATE], resources: [pods] }]
    namespaceSelector: { matchExpressions: [{ key: kubernetes.io/metadata.name, operator: NotIn, values: [kube-system] }] }
    objectSelector: { matchExpressions: [{ key: test-bed/agent, operator: NotIn, values: [disabled] }] }
    clientConfig: { caBundle: CA_BUNDLE, url: "https://127.0.0.1:8444/agent" }
