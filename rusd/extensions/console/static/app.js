// The application: routing, the lifetime of all state, and the keyboard shortcuts.
//
// A page is a class. Its constructor gets an AbortSignal, which ends its resources, and `view()` describes it. It may have
// `navigate(path)`, which gets the rest of the URL fragment, and `onKeyDown(event)`.

import { AccessPage } from './access/page.js';
import { call } from './api.js';
import { renderBanner, renderBar, showShortcuts, toggleTheme } from './bar.js';
import { ClusterPage } from './cluster/page.js';
import { pollQuotas } from './cluster/quotas.js';
import { clearToasts, closeDialog, isOpen, renderDialog, renderToasts, showToast } from './dialog.js';
import { draw, drawWith, h, redraw, render, withRedraw } from './dom.js';
import { HistoryPage } from './history.js';
import { KeysPage } from './keys/page.js';
import { LeasesPage } from './leases.js';
import { LoadPage } from './load/page.js';
import { LoginPage } from './login.js';
import { pollPermissions } from './permissions.js';
import { renderState } from './resource.js';
import { followLogout, login, onLoginChange } from './session.js';
import { cluster, pollStatus, status } from './status.js';
import { clearUrlOfEndedLogin, forgetEntries, resumeUrl } from './tab-history.js';

const PAGES = {
	Cluster: ClusterPage,
	Keys: KeysPage,
	Leases: LeasesPage,
	Load: LoadPage,
	Access: AccessPage,
	History: HistoryPage,
};
const TITLES = Object.keys(PAGES);
const hashOf = (title) => `#/${title.toLowerCase()}`;
const byId = (id) => document.getElementById(id);

let loginScope = null; // aborts when the user changes
let active = null; // {title, page, scope, path}
let pageCount = 0;

// Discards everything that was loaded for the previous user. An open dialog may hold typed text, so it is only hidden
// while the user whose login expired may still return.
function restart({ mayResume, hasEnded }) {
	if (hasEnded) forgetEntries({ mayResume });
	else if (!login.isNeeded) resumeUrl({ mayResume });
	loginScope?.abort();
	loginScope = new AbortController();
	active?.scope.abort();
	active = null;
	if (!mayResume) closeDialog();
	clearToasts();
	const signal = login.isNeeded ? AbortSignal.abort() : loginScope.signal;
	for (const poll of [pollStatus, pollPermissions, pollQuotas]) poll(signal);
	draw();
}

// Makes the page that the URL names the active one. What a page loads depends on the status, so it waits for that.
function route() {
	clearUrlOfEndedLogin();
	const [, name, path = ''] = location.hash.match(/^#\/(\w+)(?:\/(.*))?$/) ?? [];
	const title = login.isNeeded ? 'Log in' : (TITLES.find((each) => each.toLowerCase() === name) ?? 'Cluster');
	if (active?.title !== title && (login.isNeeded || !status.isLoading)) {
		active?.scope.abort();
		const scope = new AbortController();
		active = { title, scope, key: ++pageCount, page: new (PAGES[title] ?? LoginPage)(scope.signal) };
	}
	if (active && active.path !== path) {
		active.path = path;
		active.page.navigate?.(path);
	}
	return title;
}

drawWith(() => {
	const title = route();
	// The History page needs continuous backup.
	const links = login.isNeeded ? [] : TITLES.filter((each) => each !== 'History' || cluster().archive);
	document.title = `${title} · rusd`;
	render(
		document.querySelector('nav'),
		links.map((each) => h('a', { href: hashOf(each), 'aria-current': each === title && 'page' }, each)),
	);
	render(byId('state'), renderBar());
	render(byId('banner'), renderBanner(title));
	render(
		byId('page'),
		active ? h('div', { key: active.key, class: `at-${title.toLowerCase()}` }, active.page.view()) : renderState(status),
	);
	render(byId('dialog'), !login.isNeeded && renderDialog());
	render(byId('toasts'), renderToasts());
});

function onKeyDown(event) {
	if (event.ctrlKey || event.metaKey || event.altKey || login.isNeeded || isOpen()) return;
	if (event.target.matches('input, textarea, select')) return;
	if (TITLES[event.key - 1]) location.hash = hashOf(TITLES[event.key - 1]);
	else if (event.key === '?') showShortcuts();
	else if (event.key === 'd') toggleTheme();
	else if (event.key === '/') {
		event.preventDefault();
		if (active?.title !== 'Keys') location.hash = hashOf('Keys');
		draw();
		byId('search')?.focus();
	} else active?.page.onKeyDown?.(event);
}

// Other clients' changes move rows under a resting pointer. A click counts only for the control to which the pointer was
// moved. After a click, a key press or a turn of the wheel, the user expects the page to change.
let pointedAt = null;
const controlOf = ({ target }) => target.closest?.('a, button, summary, [role=treeitem]');

function ignoreMovedClick(event) {
	const clicked = controlOf(event);
	if (event.detail && pointedAt && clicked && clicked !== pointedAt) {
		event.preventDefault();
		event.stopPropagation();
		showToast('The list changed under the pointer, so the click was ignored.');
	}
	pointedAt = null;
}

addEventListener('mousemove', (event) => (pointedAt = controlOf(event)));
for (const type of ['keydown', 'wheel', 'hashchange']) addEventListener(type, () => (pointedAt = null), { capture: true });
addEventListener('click', ignoreMovedClick, { capture: true });
document.addEventListener('keydown', withRedraw(onKeyDown));
addEventListener('hashchange', draw);
addEventListener('resize', redraw);
setInterval(() => document.hidden || redraw(), 1000); // ages and TTLs advance
// A hidden tab loads nothing, so its token would expire. The page reports any failure once it is visible.
setInterval(() => document.hidden && login.token && call('auth/status').catch(() => {}), 60000);
// A page in the back-forward cache must not show its data again before the member has accepted its token.
addEventListener('pagehide', ({ persisted }) => persisted && login.token && restart({ mayResume: true }));
onLoginChange(restart);
followLogout();
if (!login.isNeeded) restart({ mayResume: false });
