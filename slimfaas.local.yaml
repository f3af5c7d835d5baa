# Manifest for `slimfaas local up`: three functions, each a local process that starts on a call and stops when idle.
# While it runs, try:
#
#   curl localhost:30021/function/fibonacci1/hello/guillaume     starts fibonacci1, then greets
#   curl localhost:30021/status-functions                        what runs; again after 30 s without a call
#   curl localhost:30021/function/fibonacci2/hello/guillaume     404: private, and you are an external caller
#   curl 'localhost:30021/function/fibonacci1/call?url=http://localhost:30020/function/fibonacci2/hello/guillaume'
#                                                                200: fibonacci1 is internal
#   curl -X POST localhost:30021/job/report -d '{"Args": ["one", "two"]}'
#                                                                runs report, which prints these words and exits
#   curl localhost:30021/job/report                              status of its runs; …/{id}/logs has a run's output
schemaVersion: 1
name: slimfaas-local

cluster:
  entrypointPort: 30020
  nodeHttpPortBase: 30021
  # Cross-origin requests and unknown host names are rejected; otherwise any web page could call your functions.
  # Pages on the ports of `processes` are allowed. List other exceptions here, such as a development server.
  # allowedOrigins: ["http://localhost:5173"]
  # allowedHosts: [host.docker.internal]

# Each replica gets a port from this range, in the variable PORT and as {port} in its command.
processPorts:
  from: 5000
  to: 5999

functions:
  fibonacci1:
    # A list: the executable and its arguments, without a shell. ${NAME} is a variable of your environment (or of a file
    # given with --env-file); SLIMFAAS_EXE is the running slimfaas itself, whose example function needs nothing
    # installed. Put your own command here: anything that serves HTTP on the port that it is given. Let it listen on
    # loopback only, or other machines can call it without passing the gateway.
    command: ["${SLIMFAAS_EXE}", example-function, --address=127.0.0.1]
    environment:
      FUNCTION_NAME: fibonacci1
    # The same annotations as on Kubernetes.
    annotations:
      SlimFaas/Function: "true"
      SlimFaas/ReplicasMin: "0"
      SlimFaas/ReplicasAtStart: "1"
      SlimFaas/TimeoutSecondBeforeSetReplicasMin: "30"
      # Callers of /async-function/fibonacci1 may read the response for ten minutes, or have it sent to fibonacci3
      # (docs/guides/durable-calls.md).
      SlimFaas/ResultTtlSeconds: "600"
      SlimFaas/CallbackUrls: /function/fibonacci3
      # External callers, such as curl, may delay these calls by up to an hour, and order them.
      SlimFaas/ExternalOptions: Delay:3600,OrderingKey
    # A replica gets requests once this answers 2xx or 3xx; without `health`, once it accepts connections.
    health:
      path: /health

  fibonacci2:
    command: ["${SLIMFAAS_EXE}", example-function, --address=127.0.0.1]
    environment:
      FUNCTION_NAME: fibonacci2
    annotations:
      SlimFaas/Function: "true"
      SlimFaas/TimeoutSecondBeforeSetReplicasMin: "30"
      # Only other functions may call it; external callers get 404.
      SlimFaas/DefaultVisibility: Private

  fibonacci3:
    command: ["${SLIMFAAS_EXE}", example-function, --address=127.0.0.1]
    environment:
      FUNCTION_NAME: fibonacci3
    annotations:
      SlimFaas/Function: "true"
      SlimFaas/TimeoutSecondBeforeSetReplicasMin: "30"
      # A call to fibonacci3 starts fibonacci2 too, and fibonacci3 once that is ready.
      SlimFaas/DependsOn: fibonacci2
      # Every replica gets the requests to /publish-event/sold. If none runs, the event starts one.
      SlimFaas/SubscribeEvents: Public:sold
      SlimFaas/WakeOnEvent: "true"
      # One asynchronous call each night.
      SlimFaas/ScheduledCalls: '[{"Schedule": "0 4 * * *", "Method": "GET", "Path": "/hello/night"}]'

jobs:
  report:
    command: ["${SLIMFAAS_EXE}", example-job]
    environment:
      PAUSE_MS: "1000"
    # Retries of a failed run, and retention of a finished run.
    backoffLimit: 1
    ttlSecondsAfterFinished: 60
    annotations:
      SlimFaas/Job: "true"
      SlimFaas/DefaultVisibility: Public
      # Variables that a run's caller may set; without the list, arguments only.
      SlimFaas/JobEnvironmentsWhitelist: PAUSE_MS
      # Two runs at once; further ones wait.
      SlimFaas/NumberParallelJob: "2"
