{{/*
The gateway's own host names, separated by commas: those of `allowedHosts` and `extraEnv`, and those of its routes if a
function could take them.
*/}}
{{- define "slimfaas.allowedHosts" -}}
{{- $hosts := .Values.allowedHosts }}
{{- $hasDomains := .Values.functionDomains }}
{{- range .Values.extraEnv }}
{{- $hasDomains = or $hasDomains (eq .name "SlimFaas__FunctionDomains") }}
{{- if and (eq .name "SlimFaas__AllowedHosts") .value }}
{{- $hosts = append $hosts .value }}
{{- end }}
{{- end }}
{{- range $route := list .Values.ingress .Values.httpRoute }}
{{- if and $hasDomains $route.enabled }}
{{- $hosts = append $hosts (trimPrefix "*" $route.host) }}
{{- end }}
{{- end }}
{{- join "," (uniq $hosts) }}
{{- end }}

{{/*
The default of SlimFaas__TrustedProxies behind the chart's routes: the private networks, since a Role does not show the gateway
the controller's pods. A NodePort or LoadBalancer would let external clients in from a node's address, with any X-Forwarded-For.
*/}}
{{- define "slimfaas.trustedProxies" -}}
{{- $isSet := false }}
{{- range .Values.extraEnv }}
{{- $isSet = or $isSet (eq .name "SlimFaas__TrustedProxies") }}
{{- end }}
{{- if and (or .Values.ingress.enabled .Values.httpRoute.enabled) (eq .Values.service.type "ClusterIP") (not $isSet) -}}
10.0.0.0/8,172.16.0.0/12,192.168.0.0/16,100.64.0.0/10,fc00::/7
{{- end }}
{{- end }}

{{/* The value of SlimFaas__ProxyNamespaces, unless `extraEnv` has it. A cluster-wide gateway needs it behind the chart's routes. */}}
{{- define "slimfaas.proxyNamespace" -}}
{{- $isInExtraEnv := contains "SlimFaas__ProxyNamespaces" (toJson .Values.extraEnv) }}
{{- $namespace := .Values.ingress.controllerNamespace }}
{{- if and $namespace $isInExtraEnv }}
{{- fail "ingress.controllerNamespace sets SlimFaas__ProxyNamespaces, which extraEnv has too: remove one of them" }}
{{- else if and (not $namespace) (not $isInExtraEnv) .Values.clusterWide (include "slimfaas.trustedProxies" .) }}
{{- fail "set ingress.controllerNamespace to the namespace of your ingress controller, or the external callers of all tenants would have one share (docs/operations/kubernetes.md#behind-an-ingress)" }}
{{- end }}
{{- $namespace }}
{{- end }}

{{/* The hosts of functions in an Ingress, whose wildcards match one label, as a JSON array. */}}
{{- define "slimfaas.ingressFunctionHosts" -}}
{{- $hosts := list }}
{{- range .Values.functionDomains }}
{{- $hosts = append $hosts (printf "*.%s" .) }}
{{- end }}
{{- toJson (uniq (concat $hosts .Values.functionHosts)) }}
{{- end }}

{{/* Fails for function hosts that would lead to the gateway's own routes, and for domains that the gateway rejects. */}}
{{- define "slimfaas.checkHosts" -}}
{{- $own := splitList "," (include "slimfaas.allowedHosts" .) }}
{{- range $host := .Values.functionHosts }}
{{- $isWithin := false }}
{{- range $.Values.functionDomains }}
{{- $isWithin = or $isWithin (hasSuffix (printf ".%s" .) (printf ".%s" $host)) }}
{{- end }}
{{- if not $isWithin }}
{{- fail (printf "functionHosts has %s, which would expose all routes of the gateway: add its domain to functionDomains" $host) }}
{{- end }}
{{- end }}
{{- range $name := $own }}
{{- range concat $.Values.functionHosts $.Values.functionDomains }}
{{- if and (hasPrefix "." $name) (hasSuffix $name (printf ".%s" .)) }}
{{- fail (printf "%s is for functions, but *%s is the gateway's: list the gateway's names one by one" . $name) }}
{{- end }}
{{- end }}
{{- if has $name $.Values.functionHosts }}
{{- fail (printf "functionHosts has the gateway's own name %s, which would expose all its routes: remove it" $name) }}
{{- end }}
{{- end }}
{{- end }}
