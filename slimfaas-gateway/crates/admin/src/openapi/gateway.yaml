# The gateway's own routes. gateway.rs adds `info.version` and `components.schemas`; list new models
# in gateway/schemas.rs. A test of the router fails if a route is missing here, and the suite
# `loopback` compares real responses with this document.
#
# durable.rs copies /async-calls/ and its components into the merged document of the functions. So
# those must also be valid in OpenAPI 3.0, and their names must have no underscore.
openapi: 3.1.1
info:
  title: SlimFaas gateway
  description: >-
    The routes that the gateway answers itself. A request to `/function/{name}/...` calls a
    function, and `/openapi.json` has the documents that functions serve. `/async-function/` queues
    a call, whereas `/async-functions/` manages the queues. Each path may end with one slash, and a
    method that a path does not support gets 405.

servers:
  - url: /

tags:
  - name: status
    description: The state and logs of functions and groups
  - name: scaling
    description: Waking functions and groups, and putting them to sleep
  - name: queued-calls
    description: >-
      Calls that are stored, and delivered with retries. Other methods, queries and content types
      work too, and so does an empty body
  - name: queues
    description: The queued requests of a function
  - name: clients
    description: The shares that clients hold of a queue
  - name: dead-letters
    description: The queued requests that have failed for good
  - name: dead-letter-summaries
    description: Counts of dead letters, in the format of SlimFaas (.NET)
  - name: dead-letter-messages
    description: Dead letters in the format of SlimFaas (.NET)
  - name: async-calls
    description: Status and results of asynchronous calls
  - name: jobs
    description: Jobs and their runs
  - name: schedules
    description: The schedules of a job that are created over HTTP
  - name: gateway
    description: Probes, metrics and the store

# Groups of fields, which `$ref` cannot share. An operation includes them with `<<`, and its own
# fields take precedence. This section is not served.
x-shared:
  # An empty security requirement makes the token optional.
  permissions:
    - &for-status-readers
      description: >-
        For every caller. `SlimFaas__HidePrivateFunctions` restricts external callers without a
        token.
      security: [{}, {token: []}]
    - &for-internal-callers
      description: >-
        Needs the admin token, unless the caller is a workload that may use the function's private
        paths. Other callers get 404.
      security: [{}, {token: []}]
    - &for-administrators
      description: For administrators.
      security: [{token: []}]
    - &for-viewers
      description: For viewers and administrators.
      security: [{token: []}]
    - &for-path-callers
      description: For every caller if the path is public, and for the function's internal callers.
      security: []
    - &for-call-owners
      description: For callers that know the call's `Location`, and may still make the call.
      security: []
    - &for-job-callers
      description: >-
        For administrators, the workloads of the job's namespace, and every caller if the job is
        public.
      security: [{}, {token: []}]
    - &for-everyone
      description: For every caller.
      security: []

  rejections:
    # A probe, which even an overloaded gateway answers.
    - &probe-rejections
      "400": {$ref: "#/components/responses/BadRequest"}
      "403": {$ref: "#/components/responses/Forbidden"}
    # A route that exists for every caller.
    - &common-rejections
      <<: *probe-rejections
      "503": {$ref: "#/components/responses/Unavailable"}
    # A route that names a resource, or is hidden from some callers.
    - &lookup-rejections
      <<: *common-rejections
      "404": {$ref: "#/components/responses/NotFound"}
    # A route that reads the store.
    - &read-rejections
      <<: *lookup-rejections
      "507": {$ref: "#/components/responses/StorageFull"}
    # A route that changes the store.
    - &change-rejections
      <<: *read-rejections
      "429": {$ref: "#/components/responses/TooManyRequests"}

paths:
  /status-functions:
    get:
      <<: *for-status-readers
      operationId: listFunctions
      summary: List the functions
      tags: [status]
      responses:
        <<: *common-rejections
        "200":
          description: The functions.
          content:
            application/json:
              schema: {type: array, items: {$ref: "#/components/schemas/FunctionStatus"}}

  /status-function/{name}:
    get:
      <<: *for-status-readers
      operationId: getFunction
      summary: Read the replicas and problems of a function
      tags: [status]
      parameters:
        - $ref: "#/components/parameters/FunctionName"
      responses:
        <<: *lookup-rejections
        "200":
          description: The status.
          content:
            application/json:
              schema: {$ref: "#/components/schemas/FunctionStatus"}

  /status-function/{name}/history:
    get:
      <<: *for-internal-callers
      operationId: getHistory
      summary: Explain the state of a function
      tags: [status]
      parameters:
        - $ref: "#/components/parameters/FunctionName"
      responses:
        <<: *lookup-rejections
        "200":
          description: The state and past events.
          content:
            application/json:
              schema: {$ref: "#/components/schemas/FunctionHistory"}

  /status-function/{name}/logs:
    get:
      <<: *for-administrators
      operationId: getFunctionLogs
      summary: Read the output of a replica
      tags: [status]
      parameters:
        - $ref: "#/components/parameters/FunctionName"
        - name: pod
          in: query
          description: The pod to read.
          schema: {type: string}
        - name: container
          in: query
          description: The container to read.
          schema: {type: string}
        - name: previous
          in: query
          description: Reads the output before the last restart.
          schema: {type: boolean}
        - $ref: "#/components/parameters/Follow"
        - name: tail
          in: query
          description: Number of past lines.
          schema: {type: integer, minimum: 0, maximum: 4294967295, default: 1000}
      responses:
        <<: *lookup-rejections
        "200":
          description: The output.
          content:
            text/plain: {}
        "400":
          description: The request is invalid, or the function is asleep.
          content:
            application/problem+json:
              schema: {$ref: "#/components/schemas/ProblemDetails"}

  /status-group/{name}:
    get:
      <<: *for-viewers
      operationId: getGroup
      summary: Explain the state of a group
      tags: [status]
      parameters:
        - $ref: "#/components/parameters/GroupName"
      responses:
        <<: *lookup-rejections
        "200":
          description: The group and its members.
          content:
            application/json:
              schema: {$ref: "#/components/schemas/GroupOverview"}

  /status-report:
    get:
      <<: *for-status-readers
      operationId: getReport
      summary: Report the savings of groups
      description: Without a token, a pod gets only the groups of its own namespace.
      tags: [status]
      parameters:
        - name: days
          in: query
          description: Number of days in UTC, including today.
          schema: {type: integer, minimum: 1, maximum: 30, default: 30}
        - name: namespace
          in: query
          description: Limits the report to one namespace.
          schema: {type: string}
      responses:
        <<: *lookup-rejections
        "200":
          description: The sleep of each group, real or in a dry run.
          content:
            application/json:
              schema: {$ref: "#/components/schemas/SavingsReport"}

  /wake-functions:
    post:
      <<: *for-status-readers
      operationId: wakeFunctions
      summary: Start all functions
      tags: [scaling]
      responses:
        <<: *common-rejections
        "204":
          description: The functions are starting.
    get:
      <<: *for-status-readers
      operationId: wakeFunctionsByGet
      summary: Start all functions
      tags: [scaling]
      responses:
        <<: *common-rejections
        "204":
          description: The functions are starting.

  /wake-function/{name}:
    post:
      <<: *for-status-readers
      operationId: wakeFunction
      summary: Start a function
      tags: [scaling]
      parameters:
        - $ref: "#/components/parameters/FunctionName"
        - $ref: "#/components/parameters/HoldSeconds"
      responses:
        <<: *lookup-rejections
        "204":
          description: The replicas are starting.
        "409": {$ref: "#/components/responses/KeptStopped"}
    get:
      <<: *for-status-readers
      operationId: wakeFunctionByGet
      summary: Start a function
      tags: [scaling]
      parameters:
        - $ref: "#/components/parameters/FunctionName"
        - $ref: "#/components/parameters/HoldSeconds"
      responses:
        <<: *lookup-rejections
        "204":
          description: The replicas are starting.
        "409": {$ref: "#/components/responses/KeptStopped"}

  /wake-group/{name}:
    post:
      <<: *for-administrators
      operationId: wakeGroup
      summary: Start a group
      tags: [scaling]
      parameters:
        - $ref: "#/components/parameters/GroupName"
        - $ref: "#/components/parameters/HoldSeconds"
      responses:
        <<: *lookup-rejections
        "204":
          description: The replicas are starting.
        "409": {$ref: "#/components/responses/KeptStopped"}

  /sleep-function/{name}:
    post:
      <<: *for-administrators
      operationId: sleepFunction
      summary: Stop a function as soon as it is unused
      tags: [scaling]
      parameters:
        - $ref: "#/components/parameters/FunctionName"
      responses:
        <<: *lookup-rejections
        "202": {$ref: "#/components/responses/SleepAccepted"}
        "409": {$ref: "#/components/responses/KeptUp"}

  /sleep-group/{name}:
    post:
      <<: *for-administrators
      operationId: sleepGroup
      summary: Stop a group as soon as it is unused
      tags: [scaling]
      parameters:
        - $ref: "#/components/parameters/GroupName"
      responses:
        <<: *lookup-rejections
        "202": {$ref: "#/components/responses/SleepAccepted"}
        "409": {$ref: "#/components/responses/KeptUp"}

  /async-function/{name}/{path}:
    post:
      <<: *for-path-callers
      operationId: queueCall
      summary: Queue a call of a function
      tags: [queued-calls]
      parameters:
        - $ref: "#/components/parameters/FunctionName"
        - name: path
          in: path
          required: true
          description: The path that the function receives. Do not percent-encode its slashes.
          schema: {type: string}
        - $ref: "#/components/parameters/SlimFaasIdempotencyKey"
        - $ref: "#/components/parameters/SlimFaasIdempotencyTtl"
        - $ref: "#/components/parameters/SlimFaasDelay"
        - $ref: "#/components/parameters/SlimFaasNotBefore"
        - $ref: "#/components/parameters/SlimFaasOrderingKey"
        - $ref: "#/components/parameters/SlimFaasCallbackUrl"
        - $ref: "#/components/parameters/SlimFaasDiscardResult"
      requestBody:
        required: true
        content:
          application/json:
            schema: true
      responses:
        <<: *change-rejections
        "202": {$ref: "#/components/responses/SlimFaasStored"}
        "403":
          description: >-
            `SlimFaas/ExternalOptions` does not allow a header, or the request has an untrusted
            `Origin` or an unknown `Host`.
          content:
            application/problem+json:
              schema: {$ref: "#/components/schemas/ProblemDetails"}
        default:
          description: Another rejection by the gateway.
          content:
            application/problem+json:
              schema: {$ref: "#/components/schemas/ProblemDetails"}

  /async-functions/{name}/queue:
    get:
      <<: *for-internal-callers
      operationId: getQueue
      summary: Count the requests of a queue
      tags: [queues]
      parameters:
        - $ref: "#/components/parameters/QueueName"
      responses:
        <<: *read-rejections
        "200":
          description: The queue.
          content:
            application/json:
              schema: {$ref: "#/components/schemas/QueueStatus"}
    delete:
      <<: *for-internal-callers
      operationId: purgeQueue
      summary: Delete the requests that wait for a slot, a start time or an ordering key
      tags: [queues]
      parameters:
        - $ref: "#/components/parameters/QueueName"
      responses:
        <<: *change-rejections
        "200": {$ref: "#/components/responses/Changed"}

  /async-functions/{name}/pause:
    post:
      <<: *for-internal-callers
      operationId: pauseQueue
      summary: Stop the deliveries
      tags: [queues]
      parameters:
        - $ref: "#/components/parameters/QueueName"
      responses:
        <<: *change-rejections
        "204":
          description: The queue is paused.

  /async-functions/{name}/resume:
    post:
      <<: *for-internal-callers
      operationId: resumeQueue
      summary: Resume the deliveries
      tags: [queues]
      parameters:
        - $ref: "#/components/parameters/QueueName"
      responses:
        <<: *change-rejections
        "204":
          description: The queue is resumed.

  /async-functions/{name}/deferred:
    get:
      <<: *for-internal-callers
      operationId: listDeferredRequests
      summary: List the requests that wait for a start time or an ordering key
      tags: [queues]
      parameters:
        - $ref: "#/components/parameters/QueueName"
      responses:
        <<: *read-rejections
        "200":
          description: The first 100.
          content:
            application/json:
              schema: {type: array, items: {$ref: "#/components/schemas/QueuedRequestStatus"}}

  /async-functions/{name}/elements/{id}:
    get:
      <<: *for-internal-callers
      operationId: getRequest
      summary: Read the state of a request
      tags: [queues]
      parameters:
        - $ref: "#/components/parameters/QueueName"
        - $ref: "#/components/parameters/RequestId"
      responses:
        <<: *read-rejections
        "200":
          description: The request.
          content:
            application/json:
              schema: {$ref: "#/components/schemas/QueuedRequestStatus"}
    delete:
      <<: *for-internal-callers
      operationId: cancelRequest
      summary: Cancel a request
      tags: [queues]
      parameters:
        - $ref: "#/components/parameters/QueueName"
        - $ref: "#/components/parameters/RequestId"
      responses:
        <<: *change-rejections
        "204":
          description: The request is cancelled.

  /async-functions/-/elements/{id}:
    get:
      <<: *for-administrators
      operationId: findRequest
      summary: Find a request in all queues, and among the last 4,096 that have succeeded
      tags: [queues]
      parameters:
        - $ref: "#/components/parameters/RequestId"
      responses:
        <<: *read-rejections
        "200":
          description: The request.
          content:
            application/json:
              schema: {$ref: "#/components/schemas/FoundRequest"}

  /async-functions/{name}/clients:
    get:
      <<: *for-internal-callers
      operationId: listClients
      summary: List the clients that hold most of a queue
      tags: [clients]
      parameters:
        - $ref: "#/components/parameters/QueueName"
      responses:
        <<: *read-rejections
        "200":
          description: The largest 100.
          content:
            application/json:
              schema: {type: array, items: {$ref: "#/components/schemas/QueueClientStatus"}}
    delete:
      <<: *for-internal-callers
      operationId: purgeClients
      summary: Delete all requests, dead letters, results and idempotency keys
      tags: [clients]
      parameters:
        - $ref: "#/components/parameters/QueueName"
      responses:
        <<: *change-rejections
        "200": {$ref: "#/components/responses/Changed"}

  /async-functions/{name}/clients/{client}:
    delete:
      <<: *for-internal-callers
      operationId: purgeClient
      summary: Delete everything that one client holds
      tags: [clients]
      parameters:
        - $ref: "#/components/parameters/QueueName"
        - name: client
          in: path
          required: true
          description: An address, or a `Client` of the list.
          schema: {type: string}
      responses:
        <<: *change-rejections
        "200": {$ref: "#/components/responses/Changed"}

  /async-functions/{name}/dead-letters:
    get:
      <<: *for-internal-callers
      operationId: listDeadLetters
      summary: List the dead letters
      tags: [dead-letters]
      parameters:
        - $ref: "#/components/parameters/QueueName"
        - name: after
          in: query
          description: The `Next` of the previous page.
          schema: {type: integer, minimum: 0}
      responses:
        <<: *read-rejections
        "200":
          description: One page.
          content:
            application/json:
              schema: {$ref: "#/components/schemas/DeadLetterPage"}
    delete:
      <<: *for-internal-callers
      operationId: deleteDeadLetters
      summary: Delete all dead letters
      tags: [dead-letters]
      parameters:
        - $ref: "#/components/parameters/QueueName"
      responses:
        <<: *change-rejections
        "200": {$ref: "#/components/responses/Changed"}

  /async-functions/{name}/dead-letters/replay:
    post:
      <<: *for-internal-callers
      operationId: replayDeadLetters
      summary: Queue all dead letters again
      tags: [dead-letters]
      parameters:
        - $ref: "#/components/parameters/QueueName"
      responses:
        <<: *change-rejections
        "200": {$ref: "#/components/responses/Changed"}

  /async-functions/{name}/dead-letters/{id}:
    get:
      <<: *for-internal-callers
      operationId: getDeadLetter
      summary: Read a dead letter with its HTTP message
      tags: [dead-letters]
      parameters:
        - $ref: "#/components/parameters/QueueName"
        - $ref: "#/components/parameters/RequestId"
      responses:
        <<: *read-rejections
        "200":
          description: The dead letter.
          content:
            application/json:
              schema: {$ref: "#/components/schemas/QueuedRequestStatus"}
    delete:
      <<: *for-internal-callers
      operationId: deleteDeadLetter
      summary: Delete a dead letter
      tags: [dead-letters]
      parameters:
        - $ref: "#/components/parameters/QueueName"
        - $ref: "#/components/parameters/RequestId"
      responses:
        <<: *change-rejections
        "204":
          description: The dead letter is deleted.

  /async-functions/{name}/dead-letters/{id}/replay:
    post:
      <<: *for-internal-callers
      operationId: replayDeadLetter
      summary: Queue a dead letter again
      tags: [dead-letters]
      parameters:
        - $ref: "#/components/parameters/QueueName"
        - $ref: "#/components/parameters/RequestId"
      responses:
        <<: *change-rejections
        "204":
          description: The request is queued.

  /data/dead-letters:
    get:
      <<: *for-internal-callers
      operationId: listDeadLetterSummaries
      summary: Count the dead letters of each function
      tags: [dead-letter-summaries]
      parameters:
        - name: prefix
          in: query
          description: The start of the functions' names.
          schema: {type: string}
        - $ref: "#/components/parameters/NextCursor"
        - $ref: "#/components/parameters/PageSize"
      responses:
        <<: *read-rejections
        "200":
          description: One page.
          content:
            application/json:
              schema: {$ref: "#/components/schemas/DeadLetterSummaryPage"}

  /data/dead-letters/-/metrics:
    get:
      <<: *for-internal-callers
      operationId: getDeadLetterMetrics
      summary: Read the metrics of dead letters
      tags: [dead-letter-summaries]
      responses:
        <<: *read-rejections
        "200": {$ref: "#/components/responses/Metrics"}

  /data/dead-letters/{name}:
    get:
      <<: *for-internal-callers
      operationId: getDeadLetterSummary
      summary: Count the dead letters of a function
      tags: [dead-letter-summaries]
      parameters:
        - $ref: "#/components/parameters/QueueName"
      responses:
        <<: *read-rejections
        "200":
          description: The summary.
          content:
            application/json:
              schema: {$ref: "#/components/schemas/DeadLetterSummary"}

  /data/dead-letters/{name}/messages:
    get:
      <<: *for-internal-callers
      operationId: listMessages
      summary: List the dead letters
      tags: [dead-letter-messages]
      parameters:
        - $ref: "#/components/parameters/QueueName"
        - name: reason
          in: query
          description: Selects a `FailureReason`.
          schema: {type: string}
        - name: httpStatus
          in: query
          description: Selects a `LastHttpStatus`.
          schema: {type: integer}
        - $ref: "#/components/parameters/NextCursor"
        - $ref: "#/components/parameters/PageSize"
      responses:
        <<: *read-rejections
        "200":
          description: One page.
          content:
            application/json:
              schema: {$ref: "#/components/schemas/DeadLetterMessagePage"}

  /data/dead-letters/{name}/messages/{id}:
    get:
      <<: *for-internal-callers
      operationId: getMessage
      summary: Read a dead letter with its headers
      tags: [dead-letter-messages]
      parameters:
        - $ref: "#/components/parameters/QueueName"
        - $ref: "#/components/parameters/RequestId"
      responses:
        <<: *read-rejections
        "200":
          description: The dead letter.
          content:
            application/json:
              schema: {$ref: "#/components/schemas/DeadLetterMessage"}
    delete:
      <<: *for-internal-callers
      operationId: deleteMessage
      summary: Delete a dead letter
      tags: [dead-letter-messages]
      parameters:
        - $ref: "#/components/parameters/QueueName"
        - $ref: "#/components/parameters/RequestId"
      responses:
        <<: *change-rejections
        "204":
          description: The dead letter is deleted.

  /data/dead-letters/{name}/messages/{id}/body:
    get:
      <<: *for-internal-callers
      operationId: getMessageBody
      summary: Download the body of a dead letter
      tags: [dead-letter-messages]
      parameters:
        - $ref: "#/components/parameters/QueueName"
        - $ref: "#/components/parameters/RequestId"
      responses:
        <<: *read-rejections
        "200":
          description: The body.
          content:
            application/octet-stream: {}
        "409":
          description: The body is lost, or is a call's result.
          content:
            application/json:
              schema: {$ref: "#/components/schemas/DeadLetterConflict"}

  /data/dead-letters/{name}/messages/{id}/requeue:
    post:
      <<: *for-internal-callers
      operationId: requeueMessage
      summary: Queue a dead letter again
      tags: [dead-letter-messages]
      parameters:
        - $ref: "#/components/parameters/QueueName"
        - $ref: "#/components/parameters/RequestId"
      responses:
        <<: *change-rejections
        "202":
          description: The request is queued.
          content:
            application/json:
              schema: {$ref: "#/components/schemas/RequeueReceipt"}
        "409":
          description: The function no longer exists.
          content:
            application/json:
              schema: {$ref: "#/components/schemas/DeadLetterConflict"}

  /async-calls/{call}:
    get:
      <<: *for-call-owners
      operationId: getCall
      summary: Read the status of a call
      tags: [async-calls]
      parameters:
        - $ref: "#/components/parameters/CallSecret"
        - $ref: "#/components/parameters/PreferWait"
      responses:
        <<: *read-rejections
        "200":
          description: The status.
          headers:
            SlimFaas-Call-State: {$ref: "#/components/headers/CallState"}
          content:
            application/json:
              schema: {$ref: "#/components/schemas/CallStatus"}
    delete:
      <<: *for-call-owners
      operationId: cancelCall
      summary: Cancel a call
      tags: [async-calls]
      parameters:
        - $ref: "#/components/parameters/CallSecret"
      responses:
        <<: *change-rejections
        "200":
          description: The call is cancelled.
          headers:
            SlimFaas-Call-State: {$ref: "#/components/headers/CallState"}
          content:
            application/json:
              schema: {$ref: "#/components/schemas/CallStatus"}
        "409":
          description: The call had already ended.
          headers:
            SlimFaas-Call-State: {$ref: "#/components/headers/CallState"}
          content:
            application/json:
              schema: {$ref: "#/components/schemas/CallStatus"}

  /async-calls/{call}/result:
    get:
      <<: *for-call-owners
      operationId: getCallResult
      summary: Read the function's response
      tags: [async-calls]
      parameters:
        - $ref: "#/components/parameters/CallSecret"
        - $ref: "#/components/parameters/PreferWait"
      responses:
        "202":
          description: The call has not ended.
          headers:
            SlimFaas-Call-State: {$ref: "#/components/headers/CallState"}
          content:
            application/json:
              schema: {$ref: "#/components/schemas/CallStatus"}
        "404":
          description: >-
            The call is unknown, has expired or is hidden. With `SlimFaas-Call-State`, the function
            sent this status, and the response has its body.
        "410":
          description: No response was kept, or the function sent this status.
          content:
            "*/*": {}
            application/problem+json:
              schema: {$ref: "#/components/schemas/ProblemDetails"}
        default:
          description: >-
            The status, content type, location and body that the function sent. A response without
            `SlimFaas-Call-State` is a rejection by the gateway.
          headers:
            SlimFaas-Call-State: {$ref: "#/components/headers/CallState"}
          content:
            "*/*": {}

  /jobs/status:
    get:
      <<: *for-status-readers
      operationId: listJobs
      summary: List the jobs; also at /status-jobs
      tags: [jobs]
      responses:
        <<: *common-rejections
        "200":
          description: The jobs.
          content:
            application/json:
              schema: {type: array, items: {$ref: "#/components/schemas/JobStatus"}}
        "507": {$ref: "#/components/responses/StorageFull"}

  /job/{name}:
    get:
      <<: *for-job-callers
      operationId: listRuns
      summary: List the runs of a job
      tags: [jobs]
      parameters:
        - $ref: "#/components/parameters/JobName"
      responses:
        <<: *read-rejections
        "200":
          description: The runs.
          content:
            application/json:
              schema: {type: array, items: {$ref: "#/components/schemas/RunRow"}}
    post:
      <<: *for-job-callers
      operationId: createRun
      summary: Queue a run
      tags: [jobs]
      parameters:
        - $ref: "#/components/parameters/JobName"
        - $ref: "#/components/parameters/SlimFaasIdempotencyKey"
        - $ref: "#/components/parameters/SlimFaasIdempotencyTtl"
        - $ref: "#/components/parameters/SlimFaasCallbackUrl"
      requestBody:
        required: true
        content:
          application/json:
            schema: {$ref: "#/components/schemas/RunRequest"}
      responses:
        <<: *change-rejections
        "202":
          description: The run is stored.
          headers:
            Idempotent-Replayed: {$ref: "#/components/headers/Replayed"}
            SlimFaas-Ignored-Fields: {$ref: "#/components/headers/IgnoredFields"}
          content:
            application/json:
              schema: {$ref: "#/components/schemas/CreatedId"}
        "408": {$ref: "#/components/responses/BodyTooSlow"}
        "413": {$ref: "#/components/responses/BodyTooLarge"}
        "422": {$ref: "#/components/responses/KeyReused"}
    delete:
      <<: *for-administrators
      operationId: deleteRunsOfClient
      summary: Delete the unfinished runs of one client
      tags: [jobs]
      parameters:
        - $ref: "#/components/parameters/JobName"
        - $ref: "#/components/parameters/Client"
      responses:
        <<: *change-rejections
        "200": {$ref: "#/components/responses/Changed"}
        "405": {$ref: "#/components/responses/NoClient"}

  /job/{name}/{id}:
    delete:
      <<: *for-job-callers
      operationId: deleteRun
      summary: Stop and delete a run
      tags: [jobs]
      parameters:
        - $ref: "#/components/parameters/JobName"
        - $ref: "#/components/parameters/RunId"
      responses:
        <<: *change-rejections
        "200":
          description: The run is being deleted.
        "403": {$ref: "#/components/responses/OfAnotherClient"}

  /job/{name}/{id}/logs:
    get:
      <<: *for-job-callers
      operationId: getRunLogs
      summary: Read the output of a run
      tags: [jobs]
      parameters:
        - $ref: "#/components/parameters/JobName"
        - $ref: "#/components/parameters/RunId"
        - $ref: "#/components/parameters/Follow"
      responses:
        <<: *read-rejections
        "200":
          description: The output; empty while the run is queued.
          content:
            text/plain: {}

  /job-schedules/{name}:
    get:
      <<: *for-job-callers
      operationId: listSchedules
      summary: List the schedules of a job
      tags: [schedules]
      parameters:
        - $ref: "#/components/parameters/JobName"
      responses:
        <<: *read-rejections
        "200":
          description: The schedules.
          content:
            application/json:
              schema: {type: array, items: {$ref: "#/components/schemas/ScheduleRow"}}
    post:
      <<: *for-job-callers
      operationId: createSchedule
      summary: Create a schedule
      tags: [schedules]
      parameters:
        - $ref: "#/components/parameters/JobName"
        - $ref: "#/components/parameters/SlimFaasIdempotencyKey"
        - $ref: "#/components/parameters/SlimFaasIdempotencyTtl"
      requestBody:
        required: true
        content:
          application/json:
            schema: {$ref: "#/components/schemas/ScheduleRequest"}
      responses:
        <<: *change-rejections
        "201":
          description: The schedule is stored.
          headers:
            Idempotent-Replayed: {$ref: "#/components/headers/Replayed"}
            SlimFaas-Ignored-Fields: {$ref: "#/components/headers/IgnoredFields"}
          content:
            application/json:
              schema: {$ref: "#/components/schemas/CreatedId"}
        "408": {$ref: "#/components/responses/BodyTooSlow"}
        "413": {$ref: "#/components/responses/BodyTooLarge"}
        "422": {$ref: "#/components/responses/KeyReused"}
    delete:
      <<: *for-administrators
      operationId: deleteSchedulesOfClient
      summary: Delete the schedules of one client
      tags: [schedules]
      parameters:
        - $ref: "#/components/parameters/JobName"
        - $ref: "#/components/parameters/Client"
      responses:
        <<: *change-rejections
        "200": {$ref: "#/components/responses/Changed"}
        "405": {$ref: "#/components/responses/NoClient"}

  /job-schedules/{name}/{id}:
    delete:
      <<: *for-job-callers
      operationId: deleteSchedule
      summary: Delete a schedule
      tags: [schedules]
      parameters:
        - $ref: "#/components/parameters/JobName"
        - name: id
          in: path
          required: true
          description: The `Id` of the schedule.
          schema: {type: string}
      responses:
        <<: *change-rejections
        "204":
          description: The schedule is deleted.
        "403": {$ref: "#/components/responses/OfAnotherClient"}

  /health:
    get:
      <<: *for-everyone
      operationId: getHealth
      summary: Check that the gateway runs
      tags: [gateway]
      responses:
        <<: *probe-rejections
        "200":
          description: The process answers.
          content:
            text/plain: {}

  /ready:
    get:
      <<: *for-everyone
      operationId: getReadiness
      summary: Check that the gateway is ready
      tags: [gateway]
      responses:
        <<: *probe-rejections
        "200":
          description: The gateway is ready.
          content:
            text/plain: {}
        "503":
          description: What the gateway waits for.
          content:
            text/plain: {}

  /metrics:
    get:
      <<: *for-status-readers
      operationId: getMetrics
      summary: Read the metrics
      tags: [gateway]
      responses:
        <<: *common-rejections
        "200": {$ref: "#/components/responses/Metrics"}
        "401":
          description: Private functions are hidden, and the request has no token.
          content:
            application/problem+json:
              schema: {$ref: "#/components/schemas/ProblemDetails"}

  /store/status:
    get:
      <<: *for-administrators
      operationId: getStore
      summary: List the members of the store
      tags: [gateway]
      responses:
        <<: *lookup-rejections
        "200":
          description: The members.
          content:
            application/json:
              schema: {$ref: "#/components/schemas/StoreStatus"}

  /store/backup:
    get:
      <<: *for-administrators
      operationId: getBackup
      summary: Download a backup
      tags: [gateway]
      responses:
        <<: *lookup-rejections
        "200":
          description: The backup. Check it with `slimfaas store verify`.
          content:
            application/octet-stream: {}

components:
  securitySchemes:
    token:
      type: http
      scheme: bearer
      description: >-
        The token of `SlimFaas__AdminTokenFile` or `SlimFaas__ViewerTokenFile`. In local mode, the
        admin token follows `#token=` in the link that `slimfaas local up` prints.

  parameters:
    Client:
      name: client
      in: query
      required: true
      description: A `Client` of the list.
      schema: {type: string}
    Follow:
      name: follow
      in: query
      description: Keeps sending new output.
      schema: {type: boolean}
    FunctionName:
      name: name
      in: path
      required: true
      description: >-
        The function, as `name.namespace`, or as `name` in the caller's namespace. For external
        callers and with a token, that is the gateway's namespace.
      schema: {type: string}
    GroupName:
      name: name
      in: path
      required: true
      description: The group, as `name` or `name.namespace`.
      schema: {type: string}
    HoldSeconds:
      name: holdSeconds
      in: query
      description: Keeps it awake for this long, whatever its schedule says. Needs the admin token.
      schema: {type: integer, minimum: 1, maximum: 604800}
    JobName:
      name: name
      in: path
      required: true
      description: >-
        The job, as `name.namespace`, or as `name` in the caller's namespace. For external callers
        and with a token, that is the gateway's namespace.
      schema: {type: string}
    NextCursor:
      name: after
      in: query
      description: The `NextCursor` of the previous page.
      schema: {type: string}
    PageSize:
      name: limit
      in: query
      description: Maximum number of items.
      schema: {type: integer, minimum: 1, maximum: 500}
    QueueName:
      name: name
      in: path
      required: true
      description: >-
        The function, as `name` or `name.namespace`. `name~callbacks` is the queue of its result
        callbacks.
      schema: {type: string}
    RequestId:
      name: id
      in: path
      required: true
      description: The `SlimFaas-Element-Id` of the request.
      schema: {type: string}
    RunId:
      name: id
      in: path
      required: true
      description: The `Id` of the run.
      schema: {type: string}
    CallSecret:
      name: call
      in: path
      required: true
      description: >-
        The last segment of the `Location` in the 202 of `/async-function/{name}/...`. Only a
        function with the annotation `SlimFaas/ResultTtlSeconds` keeps results.
      schema: {type: string}
    SlimFaasCallbackUrl:
      name: X-Callback-Url
      in: header
      description: Receives the outcome, if the function or job allows this URL.
      schema: {type: string}
    SlimFaasDelay:
      name: SlimFaas-Delay
      in: header
      description: >-
        Seconds before the first attempt. External callers get 403 unless SlimFaas/ExternalOptions
        allows the delay.
      schema: {type: number, minimum: 0, maximum: 2592000}
    SlimFaasDiscardResult:
      name: SlimFaas-Discard-Result
      in: header
      description: Keeps no result, for a caller that would never read it.
      schema: {type: boolean}
    SlimFaasIdempotencyKey:
      name: Idempotency-Key
      in: header
      description: >-
        Requests with the same key and credentials are stored once. Without credentials, use a
        random UUID.
      schema: {type: string, minLength: 1, maxLength: 255}
    SlimFaasIdempotencyTtl:
      name: SlimFaas-Idempotency-Ttl
      in: header
      description: Seconds for which the idempotency key is kept.
      schema: {type: number, minimum: 0, maximum: 86400, default: 86400}
    SlimFaasNotBefore:
      name: SlimFaas-Not-Before
      in: header
      description: >-
        Earliest time of the first attempt. External callers get 403 unless SlimFaas/ExternalOptions
        allows the delay.
      schema: {type: string, format: date-time}
    SlimFaasOrderingKey:
      name: SlimFaas-Ordering-Key
      in: header
      description: >-
        Calls with the same key run one at a time, in order. External callers get 403 unless
        SlimFaas/ExternalOptions allows it.
      schema: {type: string, minLength: 1, maxLength: 255}
    PreferWait:
      name: Prefer
      in: header
      description: "`wait=N` waits up to N seconds for the end of the call."
      schema: {type: string}

  headers:
    IgnoredFields:
      description: The unknown fields of the body.
      schema: {type: string}
    RetryAfter:
      description: Seconds after which a retry can help.
      schema: {type: integer, minimum: 1}
    CallState:
      description: The `State` of the call.
      schema: {type: string}
    Replayed:
      description: An earlier request has stored it.
      schema: {type: boolean}

  responses:
    BadRequest:
      description: The request is invalid.
      content:
        application/problem+json:
          schema: {$ref: "#/components/schemas/ProblemDetails"}
    BodyTooLarge:
      description: The body is too large.
      content:
        application/problem+json:
          schema: {$ref: "#/components/schemas/ProblemDetails"}
    BodyTooSlow:
      description: The body arrives too slowly.
      content:
        application/problem+json:
          schema: {$ref: "#/components/schemas/ProblemDetails"}
    Changed:
      description: The number of changes.
      content:
        application/json:
          schema: {$ref: "#/components/schemas/ChangedCount"}
    Forbidden:
      description: The request has an untrusted `Origin` or an unknown `Host`.
      content:
        application/problem+json:
          schema: {$ref: "#/components/schemas/ProblemDetails"}
    KeptStopped:
      description: A pause or its owner keeps it stopped. Only administrators get this.
      content:
        application/problem+json:
          schema: {$ref: "#/components/schemas/ProblemDetails"}
    KeptUp:
      description: A pause or a setting keeps it up.
      content:
        application/problem+json:
          schema: {$ref: "#/components/schemas/ProblemDetails"}
    KeyReused:
      description: The idempotency key belongs to another request.
      content:
        application/problem+json:
          schema: {$ref: "#/components/schemas/ProblemDetails"}
    Metrics:
      description: Prometheus' text format.
      content:
        text/plain: {}
    NoClient:
      description: The query names no client.
      content:
        application/problem+json:
          schema: {$ref: "#/components/schemas/ProblemDetails"}
    NotFound:
      description: >-
        The resource does not exist, or the caller lacks the permission or the token for it.
    OfAnotherClient:
      description: Another client has created it, or the `Origin` or `Host` is untrusted.
      content:
        application/problem+json:
          schema: {$ref: "#/components/schemas/ProblemDetails"}
    SleepAccepted:
      description: The request is accepted.
      content:
        application/json:
          schema: {$ref: "#/components/schemas/SleepAccepted"}
    # Only the merged document refers to this.
    SlimFaasProblem:
      description: A rejection by the gateway.
      content:
        application/problem+json:
          schema: {$ref: "#/components/schemas/ProblemDetails"}
    SlimFaasStored:
      description: The call is stored.
      headers:
        Idempotent-Replayed: {$ref: "#/components/headers/Replayed"}
        Location:
          description: The status URL, if the function keeps results. Keep it secret.
          schema: {type: string}
        SlimFaas-Element-Id:
          description: The id of the call.
          schema: {type: string, format: uuid}
    StorageFull:
      description: The disk of the store is full.
      headers:
        Retry-After: {$ref: "#/components/headers/RetryAfter"}
      content:
        application/problem+json:
          schema: {$ref: "#/components/schemas/ProblemDetails"}
    TooManyRequests:
      description: A limit of the store is reached.
      headers:
        Retry-After: {$ref: "#/components/headers/RetryAfter"}
      content:
        application/problem+json:
          schema: {$ref: "#/components/schemas/ProblemDetails"}
    Unavailable:
      description: The gateway is starting or overloaded, or a service that it needs is down.
      headers:
        Retry-After: {$ref: "#/components/headers/RetryAfter"}
      content:
        application/problem+json:
          schema: {$ref: "#/components/schemas/ProblemDetails"}
