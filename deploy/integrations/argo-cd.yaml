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
        -- A policy may come before its application. But a guard that selects no proxy protects nothing.
        local is_guard = obj.kind == "MeshJWT"
        for _, rule in ipairs((obj.spec or {}).rules or {}) do
          local default = rule.default or {}
          is_guard = is_guard or next(default.deny or {}) ~= nil or default.externalAuth ~= nil
        end
        local may_wait = status.proxies == 0 and not is_guard
        local health = {status = "Healthy"}
        for _, condition in ipairs(status.conditions or {}) do
          local holds = condition.status == "True"
          local lacks_effect = condition.type == "Effective" and (condition.reason == "Warnings" or condition.reason == "NoProxies" and is_guard)
          if condition.type == "Stalled" and holds or lacks_effect and not may_wait then
            return {status = "Degraded", message = condition.message}
          elseif condition.type == "Ready" and not holds then
            health = {status = "Progressing", message = condition.message}
          elseif condition.type == "Effective" and health.status == "Healthy" then
            health.message = condition.message
          end
        end
        return health
