# The gateway in front of a function that docker-compose runs: calls, queued requests and events, without scaling and jobs.
#   docker compose --file deploy/compose/compose.yaml up
#   curl localhost:5000/function/fibonacci/hello/guillaume
services:
  slimfaas:
    image: slimfaas
    build:
      context: ../..
      dockerfile: deploy/docker/Dockerfile
    environment:
      SLIMFAAS_PORTS: "5000"
      BASE_FUNCTION_URL: "http://{function_name}:5000"
      MOCK_KUBERNETES_FUNCTIONS: >-
        {"Functions": [{"Name": "fibonacci", "NumberParallelRequest": 10}], "Slimfaas": [{"Name": "slimfaas-1"}]}
    ports:
      - "5000:5000"
    # The default store is in /tmp.
    volumes: [/tmp]
    read_only: true
    cap_drop: [ALL]

  fibonacci:
    image: slimfaas
    command: [example-function]
    environment:
      PORT: "5000"
      FUNCTION_NAME: fibonacci
    depends_on: [slimfaas]
    read_only: true
    cap_drop: [ALL]
