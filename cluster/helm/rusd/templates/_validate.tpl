{{/* Fails with a list of all values that the chart cannot honour. values.schema.json checks the types. */}}
{{- define "rusd.validate" -}}
{{- $values := .Values -}}
{{- $problems := list -}}
{{- /* In a parent chart, the values are under the dependency's name. */ -}}
{{- $prefix := contains "/charts/" .Template.BasePath | ternary (printf "%s." .Chart.Name) "" -}}

{{- range $path, $rule := .Files.Get "files/unsupported.yaml" | fromYaml -}}
  {{- $value := $values | toJson | fromJson -}}
  {{- range splitList "." $path -}}
    {{- $value = and (kindIs "map" $value) (get $value .) -}}
  {{- end -}}
  {{- if and $value (not (has (toString $value) ($rule.accepted | default list))) -}}
    {{- $problems = append $problems (printf "%s%s is not supported: %s" $prefix $path $rule.advice) -}}
  {{- end -}}
{{- end -}}

{{- if or (regexMatch "(^|/)etcd$" $values.image.repository) (regexMatch "^v?3\\.[0-9]+(\\.|$)" (toString $values.image.tag)) -}}
  {{- $problems = append $problems (printf "the image %s is etcd, and this chart runs only rusd: set %[2]simage.registry, %[2]simage.repository and %[2]simage.tag to a rusd image" (include "rusd.image" .) $prefix) -}}
{{- end -}}

{{- $managed := list "ETCD_CONFIG_FILE" "ETCD_FORCE_NEW_CLUSTER" "ETCD_INITIAL_CLUSTER_BOOTSTRAP" "ETCD_INITIAL_CLUSTER_STATE" "ETCD_ROOT_PASSWORD" -}}
{{- range $isReplica := list true false -}}
  {{- range include "rusd.identityEnv" (dict "root" $ "isReplica" $isReplica) | fromYamlArray -}}
    {{- $managed = append $managed .name -}}
  {{- end -}}
{{- end -}}
{{- range include "rusd.extraEnv" . | fromYamlArray -}}
  {{- if has .name $managed -}}
    {{- $problems = append $problems (printf "%sextraEnvVars must not set %s: the chart manages the members' identities, their bootstrap and the root password" $prefix .name) -}}
  {{- end -}}
{{- end -}}

{{- $auth := $values.auth -}}
{{- /* A misspelled key would leave a port open. Parent charts keep keys of their own in auth and auth.rbac. */ -}}
{{- $tlsKeys := list "secureTransport" "enableAuthentication" "existingSecret" "certFilename" "certKeyFilename" "caFilename" "useAutoTLS" -}}
{{- $sections := dict "auth.client" (list $auth.client $tlsKeys) "auth.peer" (list $auth.peer (append $tlsKeys "allowedCommonName")) -}}
{{- if not $prefix -}}
  {{- $_ := set $sections "auth" (list $auth (list "rbac" "client" "peer" "token" "tls")) -}}
  {{- $_ := set $sections "auth.rbac" (list $auth.rbac (list "create" "enabled" "allowNoneAuthentication" "rootPassword" "existingSecret" "existingSecretPasswordKey")) -}}
{{- end -}}
{{- range $path, $section := $sections -}}
  {{- range $key, $_ := first $section -}}
    {{- if not (has $key (last $section)) -}}
      {{- $problems = append $problems (printf "%s%s.%s is unknown: check its spelling against values.yaml" $prefix $path $key) -}}
    {{- end -}}
  {{- end -}}
{{- end -}}

{{- $sources := list $values.startFromArchive.enabled $values.startFromSnapshot.enabled $values.standby.enabled | compact -}}
{{- $rules := dict
  "replicaCount must be 0, 1, 3, 5 or 7: an even number tolerates no more failures than one less, and for more than 7 there is readReplicas.replicaCount"
    (not (has (int $values.replicaCount) (list 0 1 3 5 7)))
  "fullnameOverride must be set to a shorter name: the limit is 52 characters, or 44 with read replicas"
    (gt (len (include "rusd.fullname" .)) (empty $values.readReplicas.replicaCount | ternary 52 44))
  "auth.client.enableAuthentication needs auth.client.secureTransport"
    (and $auth.client.enableAuthentication (not $auth.client.secureTransport))
  "auth.peer.enableAuthentication needs auth.peer.secureTransport"
    (and $auth.peer.enableAuthentication (not $auth.peer.secureTransport))
  "auth.tls.enabled makes the parent chart connect with TLS, and needs auth.client.secureTransport"
    (and ($auth.tls).enabled (not $auth.client.secureTransport))
  "auth.rbac.allowNoneAuthentication is false, and needs auth.rbac.create"
    (and (eq (toString $auth.rbac.allowNoneAuthentication) "false") (not (include "rusd.rootPasswordRef" .)))
  "certManager.enabled needs certManager.issuerRef.name, and auth.client.secureTransport or auth.peer.secureTransport"
    (and $values.certManager.enabled (not (and ($values.certManager.issuerRef).name (or $auth.client.secureTransport $auth.peer.secureTransport))))
  "startFromArchive, startFromSnapshot and standby exclude each other"
    (gt (len $sources) 1)
  "startFromArchive.enabled needs startFromArchive.url"
    (and $values.startFromArchive.enabled (not $values.startFromArchive.url))
  "startFromSnapshot.enabled needs startFromSnapshot.existingClaim and startFromSnapshot.snapshotFilename"
    (and $values.startFromSnapshot.enabled (not (and $values.startFromSnapshot.existingClaim $values.startFromSnapshot.snapshotFilename)))
  "standby.enabled needs standby.endpoints"
    (and $values.standby.enabled (not $values.standby.endpoints))
  "standby.passwordSecret needs auth.rbac.existingSecret or auth.rbac.rootPassword with the source's root password: a standby has the source's users"
    (and $values.standby.enabled $values.standby.passwordSecret (not (and (include "rusd.rootPasswordRef" .) (or $auth.rbac.existingSecret $auth.rbac.rootPassword))))
  "service.enabled cannot be false: the hook reaches the members through the Service"
    (eq (toString $values.service.enabled) "false")
  "preUpgradeJob.enabled cannot be false: scaling down would leave dead voters. To skip the hook once, pass --no-hooks to helm"
    (eq (toString $values.preUpgradeJob.enabled) "false")
  "networkPolicy.allowExternalEgress cannot be false: egress is not restricted; add another NetworkPolicy"
    (and $values.networkPolicy.enabled (eq (toString $values.networkPolicy.allowExternalEgress) "false"))
-}}
{{- range $message, $isViolated := $rules -}}
  {{- if $isViolated }}{{ $problems = append $problems (print $prefix $message) }}{{ end -}}
{{- end -}}

{{- if $problems }}{{ fail (printf "\n\nrusd cannot use these values:\n- %s" (join "\n- " $problems)) }}{{ end -}}
{{- end -}}
