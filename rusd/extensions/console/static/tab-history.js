// Keeps the URLs of a login, which may name keys, from the tab's next user.

import { login } from './session.js';

let anonymousId = ''; // marks the entries that were made without a login; it changes when a login ends
let resumedHash = '';

const pageHash = () => location.hash.match(/^#\/\w+/)?.[0] ?? '#/cluster';

// Each entry of the tab's history is marked with its login, and loses all but the name of its page when it is shown under
// another. An entry from before a login that is still shown when the user logs in, such as a link, passes to that login.
export function clearUrlOfEndedLogin() {
	const loginId = login.id || anonymousId;
	const owner = history.state?.loginId;
	const isKept = owner === undefined || owner === anonymousId;
	if (owner !== loginId) history.replaceState({ loginId }, '', isKept ? undefined : pageHash());
}

// The menu of the Back button shows the entries too. A page cannot delete one, but a new entry replaces all that follow.
// Without the Navigation API, or if the user navigates meanwhile, they are cleared only when they are shown.
export async function forgetEntries({ mayResume }) {
	anonymousId = String(Math.random());
	resumedHash = mayResume ? location.hash : '';
	const hash = pageHash();
	history.replaceState({ loginId: anonymousId }, '', hash);
	const [first, second] = window.navigation?.entries().filter((each) => each.sameDocument) ?? [];
	if (!second || !(await navigation.traverseTo(first.key).finished.catch(() => false))) return;
	for (const method of ['replaceState', 'pushState']) history[method]({ loginId: anonymousId }, '', hash);
}

// Returns to the URL at which a login has expired, if the same user has logged in again.
export function resumeUrl({ mayResume }) {
	if (mayResume && resumedHash) history.replaceState({ loginId: login.id }, '', resumedHash);
	resumedHash = '';
}
