# The tools of package.sh and push.sh.
name: slimfaas-release
channels: [conda-forge]
dependencies:
  - crane=0.21.6
  - kubernetes-helm=4.2.0
  - mdbook=0.5.2
