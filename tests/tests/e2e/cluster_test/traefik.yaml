# Traefik as the controller of an IngressClass that is named after its namespace.
apiVersion: networking.k8s.io/v1
kind: IngressClass
metadata: {name: "${NAMESPACE}"}
spec: {controller: traefik.io/ingress-controller}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata: {name: "${NAMESPACE}"}
rules:
  - apiGroups: ["", discovery.k8s.io, networking.k8s.io]
    resources: [configmaps, endpointslices, ingressclasses, ingresses, namespaces, nodes, secrets, services]
    verbs: [get, list, watch]
  - apiGroups: [networking.k8s.io]
    resources: [ingresses/status]
    verbs: [update]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata: {name: "${NAMESPACE}"}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: "${NAMESPACE}"}
subjects: [{kind: ServiceAccount, name: traefik, namespace: "${NAMESPACE}"}]
---
apiVersion: v1
kind: ServiceAccount
metadata: {name: traefik}
---
apiVersion: v1
kind: Service
metadata: {name: traefik}
spec:
  selector: {app: traefik}
  ports: [{port: 80}]
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: traefik}
spec:
  selector: {matchLabels: {app: traefik}}
  template:
    metadata: {labels: {app: traefik}}
    spec:
      serviceAccountName: traefik
      enableServiceLinks: false
      containers:
        - name: traefik
          image: host
          command:
            - traefik
            - --global.checknewversion=false
            - --entrypoints.web.address=:80
            - --providers.kubernetesingress.ingressclass=${NAMESPACE}
            - --providers.kubernetesingress.ingressendpoint.hostname=traefik.${NAMESPACE}.svc
          resources: {requests: {cpu: 100m}}
