// Requests to the gateway, with the token of this tab.

const STORED = "slimfaas-token";

// `slimfaas local up` prints a link that ends with the token. A fragment is never sent to a server.
const link = /^#token=(.+)$/.exec(location.hash);
if (link) {
  signIn(decodeURIComponent(link[1]));
  history.replaceState(null, "", location.pathname);
}

export function signIn(token) {
  sessionStorage.setItem(STORED, token.trim());
}
export const hasToken = () => sessionStorage.getItem(STORED) !== null;

/** The token is missing or not valid. */
export class SignInRequired extends Error {}

/**
 * Sends a request to the gateway, and throws its reason on a rejection. With `isCall`, the path belongs to a
 * function, and every response is returned.
 */
export async function request(path, { isCall, ...options } = {}) {
  const token = sessionStorage.getItem(STORED);
  // Cross-origin pages cannot send `SlimFaas-Dashboard`.
  const headers = { "SlimFaas-Dashboard": "1", ...options.headers, ...(token && { Authorization: `Bearer ${token}` }) };
  const response = await fetch(path, { ...options, headers, cache: "no-store" });
  if (isCall) return response;
  if (response.status === 401) throw new SignInRequired("The token is missing or not valid.");
  if (!response.ok) throw Object.assign(new Error(await reason(response)), { status: response.status });
  return response;
}

async function reason(response) {
  const text = await response.text().catch(() => "");
  try {
    const { detail, title } = JSON.parse(text);
    if (detail ?? title) return detail ?? title;
  } catch { /* not a problem document */ }
  return text.length > 0 && text.length < 300 ? text : `The gateway answered ${response.status}.`;
}
