// The client for this member's JSON gateway.

import { clock } from './format.js';
import { forgetLogin, keepsPassword, login, requireLogin, setToken } from './session.js';

// A failed request. `code` is a gRPC status code, or UNREACHABLE if there was no response.
export class ApiError extends Error {
	constructor(message, code) {
		super(message.replace(/^(etcdserver|rusd): /, ''));
		this.code = code;
	}

	get sentence() {
		return this.message.replace(/^./, (first) => first.toUpperCase()).replace(/\.?$/, '.');
	}
}
export const UNREACHABLE = -1;
const CANCELLED = 1;
export const UNKNOWN = 2;
export const INVALID_ARGUMENT = 3;
export const DEADLINE_EXCEEDED = 4;
export const PERMISSION_DENIED = 7;
export const FAILED_PRECONDITION = 9;
export const UNAVAILABLE = 14;
export const UNAUTHENTICATED = 16;

// Reports whether a retry may succeed once the member is back or the cluster has a leader.
export const isTransient = ({ code }) => [UNREACHABLE, CANCELLED, UNKNOWN, DEADLINE_EXCEEDED, UNAVAILABLE].includes(code);

// The refusals that share their status code with an unknown outcome, and what to do about them. As etcd's clients do,
// the console can tell them apart only by their text.
const REFUSALS = [
	[/^unhealthy cluster/, 'First restart or remove the members that are down, or the change could cost the cluster its quorum.'],
	[/^bcrypt: password length/, 'Choose a shorter password.'],
	[/^not serving: |^corrupt cluster/, 'Use the console of another member, or try again later.'],
];
export const adviceFor = ({ message }) => REFUSALS.find(([pattern]) => pattern.test(message))?.[1];

// Reports whether a write that failed with this error may have been applied.
export const isUncertain = (error) => isTransient(error) && !adviceFor(error);

// etcd's API has no status code of their own for a missing and an outdated token.
const needsLogin = ({ code, message }) =>
	code === UNAUTHENTICATED || (code === INVALID_ARGUMENT && /user name is empty|auth store is old/.test(message));

// Returns a handler for `catch` that turns the API's refusals into `fallback`. It passes transient errors on.
export const ifRefused = (fallback) => (error) => {
	if (error instanceof ApiError && !isTransient(error)) return fallback;
	throw error;
};

function throwUnreachable({ name }) {
	throw new ApiError(name === 'TimeoutError' ? 'this member does not respond' : 'this member is unreachable', UNREACHABLE);
}

async function send(url, body, signal, extraHeaders) {
	const headers = { 'Content-Type': 'application/json', ...extraHeaders, ...(login.token && { Authorization: login.token }) };
	const response = await fetch(url, { method: body ? 'POST' : 'GET', headers, body, signal }).catch(throwUnreachable);
	clock.skewMs = Date.now() - (Date.parse(response.headers.get('Date')) || Date.now());
	if (response.ok) return response;
	const failure = await response.json().catch(() => ({}));
	// A streaming method wraps its status in `error`.
	const { code = UNKNOWN, message = `HTTP ${response.status}` } = failure.error?.code ? failure.error : failure;
	throw new ApiError(message, code);
}

export async function fetchToken(name, password) {
	const header = { 'Grpc-Metadata-Console': 'true' }; // asks for a token that a logout ends
	const response = await send('v3/auth/authenticate', JSON.stringify({ name, password }), AbortSignal.timeout(20000), header);
	return (await response.json().catch(throwUnreachable)).token;
}

// Ends this tab's login at once, and then the user's logins in all members' consoles. Throws ApiError.
export async function logOut() {
	const header = { Authorization: login.token };
	forgetLogin();
	await send('v3/auth/logout', '{}', AbortSignal.timeout(20000), header);
}

// Replaces an expired token, or else ends the login. Concurrent callers share one attempt.
let renewal = null;
async function renewToken({ id, name, password }) {
	const token = password !== null && (await fetchToken(name, password).catch(ifRefused(null)));
	if (login.id !== id) return;
	if (token) setToken(token);
	else requireLogin();
}

// Changes a password. The user's own change invalidates the token, so it also counts as a renewal: otherwise a request
// that fails meanwhile would try the old password, and end the login.
export async function setPassword(name, password) {
	if (name !== login.name) return call('auth/user/changepw', { name, password });
	const { id } = login;
	await renewal;
	const change = send('v3/auth/user/changepw', JSON.stringify({ name, password }), AbortSignal.timeout(20000));
	const renew = () => {
		if (login.id !== id) return;
		if (keepsPassword(login.token)) login.password = password;
		return renewToken({ id, name, password });
	};
	renewal = change.then(renew, () => {}).finally(() => (renewal = null));
	await renewal.catch(() => {}); // the next request tries again
	return change;
}

// Sends a request, and repeats it if the token had to be renewed. It is never repeated as another user.
async function sendWithLogin(url, body, signal, extraHeaders) {
	const { id, token } = login;
	try {
		return await send(url, body, signal, extraHeaders);
	} catch (error) {
		if (!needsLogin(error) || login.id !== id) throw error;
		if (login.token === token) await (renewal ??= renewToken(login).finally(() => (renewal = null)));
		if (login.isNeeded || login.id !== id) throw error;
		return send(url, body, signal, extraHeaders);
	}
}

async function fetchJson(url, body, { signal, timeoutMs = 20000 }) {
	const response = await sendWithLogin(url, body, AbortSignal.any([AbortSignal.timeout(timeoutMs), signal].filter(Boolean)));
	return response.json().catch(throwUnreachable);
}

// Calls a unary method, such as 'kv/range', and returns its response. Throws ApiError.
export const call = (path, request = {}, options = {}) => fetchJson(`v3/${path}`, JSON.stringify(request), options);

// Fetches the last hour of metrics of the member with the given ID.
export const fetchMetrics = (memberId) => fetchJson(`metrics/recent?member=${memberId}`, undefined, { timeoutMs: 5000 });

// Fetches this member's {health, reason}, which needs no login.
export const fetchHealth = () =>
	fetch('health?exclude=NOSPACE', { signal: AbortSignal.timeout(20000) })
		.then((response) => response.json())
		.catch(throwUnreachable);

// Calls a streaming method, sends all `requests` at the start, and yields the responses.
export async function* stream(path, requests, signal, extraHeaders) {
	const body = requests.map((each) => JSON.stringify(each)).join('\n');
	const response = await sendWithLogin(`v3/${path}`, body, signal, extraHeaders);
	const reader = response.body.pipeThrough(new TextDecoderStream()).getReader();
	let partialLine = '';
	try {
		for (;;) {
			const { done, value } = await reader.read().catch(throwUnreachable);
			if (done) return;
			const lines = value.split('\n');
			lines[0] = partialLine + lines[0];
			partialLine = lines.pop();
			for (const { result, error } of lines.map((line) => JSON.parse(line))) {
				if (error) throw new ApiError(error.message ?? '', error.code);
				yield result;
			}
		}
	} finally {
		reader.cancel().catch(() => {});
	}
}
