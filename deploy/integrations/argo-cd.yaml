# A patch for the ConfigMap argocd-cm, with which Argo CD reads the conditions of Ursa's objects. See docs/reference/kubernetes.md#argo-cd.
#
# Only the key resource.customizations takes a wildcard. If your ConfigMap has that key, add this entry to it.
data:
  resource.customizations: |
    "kuma.io/*":
      health.lua: |
        local status = obj.status or {}
        if status.observedGeneration ~= nil and status.observedGeneration ~= obj.metadata.generation then
          return {status = "Progressing", message = "The zone control plane has not read this version yet"}
        end
        -- A policy may come before its application. But a denial that selects no proxy protects nothing.
        local may_wait = status.proxies == 0
        for _, rule in ipairs((obj.spec or {}).rules or {}) do
          may_wait = may_wait and next((rule.default or {}).deny or {}) == nil
        end
        local health = {status = "Healthy"}
        for _, condition in ipairs(status.conditions or {}) do
          local holds = condition.status == "True"
          if condition.type == "Stalled" and holds or condition.type == "Effective" and condition.reason == "Warnings" and not may_wait then
            return {status = "Degraded", message = condition.message}
          elseif condition.type == "Ready" and not holds then
            health = {status = "Progressing", message = condition.message}
          elseif condition.type == "Effective" and health.status == "Healthy" then
            health.message = condition.message
          end
        end
        return health
