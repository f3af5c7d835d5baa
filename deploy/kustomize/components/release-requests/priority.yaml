apiVersion: scheduling.k8s.io/v1
kind: PriorityClass
metadata:
  name: slimfaas-default
value: 1000000
description: Lets a SlimFaas gateway restart on a node that thawed functions have filled.
