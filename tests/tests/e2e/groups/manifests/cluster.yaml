# A Cluster with two of the Services that CloudNativePG creates.
apiVersion: postgresql.cnpg.io/v1
kind: Cluster
metadata: {name: pg}
spec: {instances: 2}
status:
  conditions: [{type: Ready, status: "True"}]
---
apiVersion: v1
kind: Service
metadata: {name: pg-rw}
spec:
  selector: {cnpg.io/cluster: pg, cnpg.io/instanceRole: primary}
  ports: [{name: postgres, port: 5432}]
---
apiVersion: v1
kind: Service
metadata: {name: pg-ro}
spec:
  selector: {cnpg.io/cluster: pg, cnpg.io/instanceRole: replica}
  ports: [{name: postgres, port: 5432}]
