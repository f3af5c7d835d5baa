// Starts Swagger UI in the sandboxed frame of api.js, which supplies `dashboard`.

const { style, spec, canCall, port } = window.dashboard;

// The frame has no network, so the dashboard sends its requests.
window.fetch = async (url, { method, headers, body } = {}) => {
  const request = new Request(url, { method, headers, body });
  const { port1, port2 } = new MessageChannel();
  port.postMessage({ url, method, headers: [...request.headers], body: body ? await request.arrayBuffer() : null }, [port2]);
  const { data } = await new Promise((resolve) => { port1.onmessage = resolve; });
  if (data.error) throw new Error(data.error);
  return new Response(data.body, data);
};

/** Quotes a word for a POSIX shell, without the control characters that a terminal would act on. */
const quoted = (word) => `'${String(word).replace(/[^\P{Cc}\n]/gu, " ").replaceAll("'", "'\\''")}'`;

/** Replaces Swagger UI's curl command, in which a document's examples can run commands (`-$(…)`) or send files (`@…`). */
function curlCommand({ method, url, headers = {}, body }) {
  const isForm = typeof body === "object" && body !== null && !(body instanceof File);
  const field = ([key, value]) => {
    // Swagger UI numbers repeated fields with this suffix.
    const name = key.split("_**[]")[0].replaceAll("=", "%3D");
    return value instanceof File ? ["--form", `${name}=@${value.name}`] : ["--form-string", `${name}=${value?.data ?? value}`];
  };
  const raw = body instanceof File ? ["--data-binary", `@${body.name}`] : ["--data-raw", body];
  const options = [["curl --globoff --request", method], ["--url", url],
    ...Object.entries(headers).map(([name, value]) => ["--header", `${encodeURIComponent(name)}: ${value}`]),
    ...isForm ? Object.entries(body).map(field) : body ? [raw] : []];
  return options.map(([option, value]) => `${option} ${quoted(value)}`).join(" \\\n  ");
}

const curlPlugin = ({ React: { createElement } }) => ({
  components: {
    curl: ({ request }) => createElement("div", null, createElement("h4", null, "Curl"),
      createElement("pre", { className: "curl microlight", style: { userSelect: "all" } }, curlCommand(request.toJS()))),
  },
});

document.head.append(Object.assign(document.createElement("style"), { textContent: style }));
SwaggerUIBundle({
  domNode: document.querySelector("main"),
  spec,
  plugins: [curlPlugin],
  displayRequestDuration: true,
  // Highlighting a large response blocks the tab.
  syntaxHighlight: false,
  ...!canCall && { supportedSubmitMethods: [] },
});
