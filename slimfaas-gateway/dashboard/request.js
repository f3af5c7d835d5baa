// Requests to the gateway, with the token of this tab.

const TOKEN_KEY = "slimfaas-token";

// `slimfaas local up` prints a link that ends with the token. A fragment is never sent to a server.
const link = /^#token=(.+)$/.exec(location.hash);
if (link) {
	signIn(decodeURIComponent(link[1]));
	history.replaceState(null, "", location.pathname);
}

export function signIn(token) {
	sessionStorage.setItem(TOKEN_KEY, token.trim());
}

export const hasToken = () => sessionStorage.getItem(TOKEN_KEY) !== null;

/** The token is missing or not valid. */
export class SignInRequired extends Error {}

/**
 * Sends a request to the gateway, and throws its reason on a rejection. With `callee`, the gateway
 * accepts only a call of that function, and every response is returned. Redirects are never
 * followed: they would carry the token.
 */
export async function request(path, { callee, ...options } = {}) {
	const token = sessionStorage.getItem(TOKEN_KEY);
	// Cross-origin pages cannot send `SlimFaas-Dashboard`.
	const scope = callee ? `function=${callee}` : "1";
	const headers = { ...options.headers, "SlimFaas-Dashboard": scope };
	if (token) {
		headers.Authorization = `Bearer ${token}`;
	}

	const response = await fetch(path, {
		cache: "no-store",
		...options,
		headers,
		redirect: "manual",
	});
	if (callee) {
		return response;
	}

	if (response.type === "opaqueredirect") {
		throw new Error("The request was redirected. Reload the page to sign in.");
	}
	if (response.status === 401) {
		throw new SignInRequired("The token is missing or not valid.");
	}
	if (!response.ok) {
		throw Object.assign(new Error(await reason(response)), { status: response.status });
	}
	return response;
}

async function reason(response) {
	const text = await response.text().catch(() => "");
	try {
		const { detail, title } = JSON.parse(text);
		if (detail ?? title) {
			return detail ?? title;
		}
	} catch {
		/* not a problem document */
	}
	return text.length > 0 && text.length < 300 ? text : `The gateway answered ${response.status}.`;
}
