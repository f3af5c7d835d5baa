"""Tests a gateway against its own OpenAPI document with Schemathesis.

Arguments: the gateway's URL, the admin token, and the number of cases for each operation and mode.
api_document.rs starts the gateway, and has its manifest.
"""

import collections
import sys
import time

import hypothesis
import requests
import schemathesis
from hypothesis import strategies
from schemathesis.checks import not_a_server_error
from schemathesis.specs.openapi import checks

URL, TOKEN, CASES = sys.argv[1], sys.argv[2], int(sys.argv[3])
SEED = 1
TIMEOUT_SECONDS = 120

ADMINISTRATOR = {"Authorization": f"Bearer {TOKEN}"}
# In local mode, a caller without a token is a viewer, unless a proxy has forwarded its request.
CALLERS = [ADMINISTRATOR, {}, {"X-Forwarded-For": "203.0.113.7"}]

CHECKS = [
    not_a_server_error,
    checks.status_code_conformance,
    checks.content_type_conformance,
    checks.response_schema_conformance,
    checks.response_headers_conformance,
]

# As values of path parameters, these select another operation.
RESERVED_SEGMENTS = ["-", "replay"]

RUN = {"Args": ["all"], "Environments": [{"Name": "MONTH", "Value": "May"}]}
SCHEDULE = RUN | {"Schedule": "0 4 1 1 *", "TimeZone": "Europe/Paris", "ConcurrencyPolicy": "Forbid"}
BODIES = {"createRun": RUN, "createSchedule": SCHEDULE, "queueCall": {"Order": 1}}
# Generated values of these fields are nearly always rejected, before the other fields are used.
ACCEPTED_FIELDS = {"Image": "", "Schedule": SCHEDULE["Schedule"], "TimeZone": "UTC"}

session = requests.Session()
session.trust_env = False
statuses = collections.Counter()


def send(method, path, headers=ADMINISTRATOR, **options):
    response = session.request(method, URL + path, headers=headers, timeout=TIMEOUT_SECONDS, **options)
    assert response.ok, f"{method} {path}: {response.status_code} {response.text}"
    return response


def wait_until(what, condition):
    deadline = time.monotonic() + TIMEOUT_SECONDS
    while not condition():
        assert time.monotonic() < deadline, f"timed out until {what}"
        time.sleep(0.01)


def queue_call(path, headers=None):
    return send("POST", f"/async-function/orders{path}", headers, json={"Order": 1}).headers


def dead_letter():
    # A series of 5xx would suspend the queue.
    request_id = queue_call("/status/400")["SlimFaas-Element-Id"]
    path = f"/async-functions/orders/elements/{request_id}"
    wait_until("the call is a dead letter", lambda: send("GET", path).json()["State"] == "Dead")
    return request_id


def delayed_call():
    return queue_call("/echo", {"SlimFaas-Delay": "86400"})


def finished_call():
    call = queue_call("/echo")
    wait_until("the call has a result", lambda: "Result" in send("GET", call["Location"]).json())
    return call


def secret_segment(call):
    return call["Location"].rsplit("/", 1)[1]


def finished_run():
    run_id = send("POST", "/job/invoices", json=RUN).json()["Id"]

    def has_succeeded():
        runs = send("GET", "/job/invoices").json()
        return any(run["Id"] == run_id and run["Status"] == "Succeeded" for run in runs)

    wait_until("the run has succeeded", has_succeeded)
    return run_id


def schedule():
    return send("POST", "/job-schedules/invoices", json=SCHEDULE).json()["Id"]


def real_values(operation, parameter):
    """Returns values of a path parameter that exist. The first one makes the operation succeed."""
    path = operation.path
    if parameter == "name":
        if "-group/" in path:
            return ["boutique"]
        if path.startswith("/job"):
            return ["invoices"]
        if path.startswith("/sleep-"):
            return ["storefront", "orders", "payroll"]
        return ["orders", "storefront", "payroll"]

    if parameter == "path":
        return ["echo"]
    if parameter == "client":
        return ["127.0.0.1"]
    if parameter == "call":
        calls = [finished_call(), delayed_call()]
        if operation.method == "delete":
            calls.reverse()
        return [secret_segment(call) for call in calls]

    if path.startswith("/job/"):
        return [finished_run()]
    if path.startswith("/job-schedules/"):
        return [schedule()]
    if "/elements/" in path:
        return [delayed_call()["SlimFaas-Element-Id"], dead_letter()]
    return [dead_letter()]


def fill_lists(operation):
    """Undoes the pauses and deletions of earlier operations, so that no list is empty."""
    if operation.path.startswith("/job"):
        finished_run()
        schedule()
    else:
        send("POST", "/async-functions/orders/resume")
        dead_letter()
        delayed_call()


def delete_runs():
    """Deletes the generated runs, which may wait for a dependency that does not exist."""
    send("DELETE", "/job/invoices?client=127.0.0.1")
    send("DELETE", "/job-schedules/invoices?client=127.0.0.1")


def check(case, caller):
    response = case.call(session=session, headers=caller, timeout=TIMEOUT_SECONDS)
    statuses[response.status_code] += 1
    case.validate_response(response, checks=CHECKS)
    return response


def check_success(operation, values):
    """Checks that the operation answers 2xx to an administrator who names what exists."""
    options = {"path_parameters": {name: real[0] for name, real in values.items()}}
    operation_id = operation.definition.raw["operationId"]
    if operation_id in BODIES:
        options |= {"body": BODIES[operation_id], "media_type": "application/json"}
    if operation_id.endswith("OfClient"):
        options["query"] = {"client": "127.0.0.1"}

    response = check(operation.Case(**options), ADMINISTRATOR)
    assert 200 <= response.status_code < 300, f"{operation.label}: {response.status_code} {response.text}"


def parameters(operation):
    """Yields the documented parameters, without the header that Schemathesis adds for the token."""
    shared = operation.schema.raw_schema["components"]["parameters"]
    for parameter in operation.definition.raw.get("parameters", []):
        if "$ref" in parameter:
            yield shared[parameter["$ref"].rsplit("/", 1)[1]]
        else:
            yield parameter


def generation_modes(operation):
    """Includes the mode for invalid requests, unless the operation takes nothing but strings."""
    definition = operation.definition.raw
    has_constraints = any(parameter["schema"] != {"type": "string"} for parameter in parameters(operation))
    if has_constraints or "requestBody" in definition:
        return list(schemathesis.GenerationMode)
    return [schemathesis.GenerationMode.POSITIVE]


def fuzz(operation, values, mode):
    """Sends generated requests as all callers. Most of their path parameters name what exists."""
    # `None` keeps the generated value.
    replacements = {name: strategies.sampled_from(real * 3 + [None]) for name, real in values.items()}

    @hypothesis.seed(SEED)
    @hypothesis.settings(
        max_examples=CASES,
        database=None,
        deadline=None,
        # Requests change the gateway's state, so a failure cannot be shrunk by repeating it.
        phases=[hypothesis.Phase.generate],
        suppress_health_check=list(hypothesis.HealthCheck),
    )
    @hypothesis.given(operation.as_strategy(mode), strategies.fixed_dictionaries(replacements), strategies.booleans())
    def run(case, replaced, repairs_body):
        for name, value in replaced.items():
            if value is not None:
                case.path_parameters[name] = value
            hypothesis.assume(case.path_parameters.get(name) not in RESERVED_SEGMENTS)

        if repairs_body and isinstance(case.body, dict):
            case.body |= ACCEPTED_FIELDS

        # The log of a running function never ends.
        if operation.path == "/status-function/{name}/logs":
            case.query.pop("follow", None)

        for caller in CALLERS:
            check(case, caller)

    run()


def load(document):
    """Returns the schema of a document, in which every field that it lacks is a violation."""
    for model in document["components"]["schemas"].values():
        if "properties" in model:
            model["additionalProperties"] = False

    schema = schemathesis.openapi.from_dict(document)
    schema.config.update(base_url=URL)
    schema.validate()
    return schema


def check_strictness(document):
    """Checks that Schemathesis notices a field that is removed from the document."""
    model = document["components"]["schemas"]["FunctionStatus"]
    del model["properties"]["Name"]
    model["required"].remove("Name")

    try:
        check(load(document)["/status-functions"]["GET"].Case(), ADMINISTRATOR)
    except schemathesis.errors.FailureGroup as group:
        assert "'Name' was unexpected" in group.exceptions[0].message, group
    else:
        raise AssertionError("an undocumented field was accepted")


def main():
    response = send("GET", "/openapi/gateway.json", headers={})
    check_strictness(response.json())
    schema = load(response.json())

    operations = [result.ok() for result in schema.get_all_operations()]
    assert operations, "the document has no operations"
    for operation in operations:
        fill_lists(operation)
        values = {parameter.name: real_values(operation, parameter.name) for parameter in operation.path_parameters}

        check_success(operation, values)
        for mode in generation_modes(operation):
            fuzz(operation, values, mode)
        if operation.path.startswith("/job"):
            delete_runs()

    print(f"{len(operations)} operations, {statuses.total()} requests: {dict(sorted(statuses.items()))}")


main()
