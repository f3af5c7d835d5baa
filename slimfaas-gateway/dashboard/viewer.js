// Starts Swagger UI in the sandboxed frame of api.js, which supplies `dashboard`.

const { style, spec, canCall, port } = window.dashboard;

// The frame has no network, so the dashboard sends its requests.
window.fetch = async (url, { method, headers, body } = {}) => {
	const request = new Request(url, { method, headers, body });
	const bytes = body ? await request.arrayBuffer() : null;
	const { port1, port2 } = new MessageChannel();
	port.postMessage({ url, method, headers: [...request.headers], body: bytes }, [port2]);

	const { data } = await new Promise((resolve) => {
		port1.onmessage = resolve;
	});
	if (data.error) {
		throw new Error(data.error);
	}
	return new Response(data.body, data);
};

/** Quotes a word for a POSIX shell, without the control characters that a terminal would act on. */
const quoted = (word) =>
	`'${String(word)
		.replace(/[^\P{Cc}\n]/gu, " ")
		.replaceAll("'", "'\\''")}'`;

/**
 * Replaces Swagger UI's curl command, in which a document's examples can run commands (`-$(…)`) or
 * send files (`@…`).
 */
function curlCommand({ method, url, headers = {}, body }) {
	const options = [
		["curl --globoff --request", method],
		["--url", url],
		...Object.entries(headers).map(headerOption),
		...bodyOptions(body),
	];
	return options.map(([option, value]) => `${option} ${quoted(value)}`).join(" \\\n  ");
}

const headerOption = ([name, value]) => ["--header", `${encodeURIComponent(name)}: ${value}`];

function bodyOptions(body) {
	if (!body) {
		return [];
	}
	if (body instanceof File) {
		return [["--data-binary", `@${body.name}`]];
	}
	return typeof body === "object" ? Object.entries(body).map(formOption) : [["--data-raw", body]];
}

function formOption([key, value]) {
	// Swagger UI numbers repeated fields with this suffix.
	const name = key.split("_**[]")[0].replaceAll("=", "%3D");
	return value instanceof File
		? ["--form", `${name}=@${value.name}`]
		: ["--form-string", `${name}=${value?.data ?? value}`];
}

const curlPlugin = ({ React: { createElement } }) => ({
	components: {
		curl: ({ request }) =>
			createElement(
				"div",
				null,
				createElement("h4", null, "Curl"),
				createElement(
					"pre",
					{ className: "curl microlight", style: { userSelect: "all" } },
					curlCommand(request.toJS()),
				),
			),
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
	...(!canCall && { supportedSubmitMethods: [] }),
});
