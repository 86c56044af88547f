# Health checks for Argo CD, as a merge patch of its ConfigMap argocd-cm.
data:
  resource.customizations.health.ballast.dev_StoreCluster: |
    if obj.status == nil or obj.status.observedGeneration ~= obj.metadata.generation then
      return { status = "Progressing", message = "waiting for the operator" }
    end
    if obj.spec.paused then
      return { status = "Suspended", message = "reconciliation is paused" }
    end
    local active, messages = {}, {}
    for _, condition in ipairs(obj.status.conditions or {}) do
      active[condition.type] = condition.status == "True"
      messages[condition.type] = condition.message
    end
    if active.Stalled then
      return { status = "Degraded", message = messages.Stalled }
    elseif active.Reconciling then
      return { status = "Progressing", message = messages.Reconciling }
    elseif obj.spec.replicas == 0 then
      return { status = "Suspended", message = "the store is hibernated" }
    end
    return { status = active.Ready and "Healthy" or "Progressing", message = messages.Ready }
  resource.customizations.health.ballast.dev_StoreBackup: &succeeded |
    local health = { True = "Healthy", False = "Degraded", Unknown = "Progressing" }
    for _, condition in ipairs(obj.status and obj.status.conditions or {}) do
      if condition.type == "Succeeded" then
        return { status = health[condition.status], message = condition.message }
      end
    end
    return { status = "Progressing", message = "waiting for the operator" }
  resource.customizations.health.ballast.dev_StoreRestore: *succeeded
