// The sign-in form, with instructions for finding the token.

import { make } from "./dom.js";
import { hasToken, signIn } from "./request.js";

const COMMAND = "kubectl get secret slimfaas-admin \\\n  -o jsonpath={.data.token} | base64 -d";

function onsubmit(event) {
	event.preventDefault();
	signIn(new FormData(event.target).get("token"));
	location.reload();
}

export function signInForm() {
	const field = {
		id: "token",
		name: "token",
		type: "password",
		required: "",
		autocomplete: "current-password",
	};
	const error = hasToken() ? "This token is not valid. It may have been replaced." : "";

	return make(
		"form",
		{ onsubmit },
		make("h1", "Sign in"),
		// Password managers need a username.
		make("input", { name: "username", autocomplete: "username", value: "slimfaas", hidden: "" }),
		make("label", { for: "token" }, "Token of a viewer or an administrator"),
		make("input", { ...field, "aria-describedby": "token-error" }),
		make("p.error", { id: "token-error", role: "alert" }, error),
		make("button.button.primary", "Sign in"),
		make("h2", "Where is the token?"),
		make(
			"p",
			"On your machine, open the link that ",
			make("code", "slimfaas local up"),
			" has printed.",
		),
		make("p", "On Kubernetes, the administrators' token is in a Secret:"),
		make("pre", { tabindex: 0 }, COMMAND),
	);
}
