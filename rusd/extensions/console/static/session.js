// The login of this tab. The token is in session storage. The password stays in memory only to renew a JWT, which expires
// even while it is in use. With a simple token it would let this tab undo a logout in another member's console.
//
// A browser copies session storage into a duplicated or reopened tab. So each login has a random ID, and a logout adds
// that ID to a list in local storage, which all tabs share.

const MAX_ENDED_LOGINS = 200;
const NO_LOGIN = { id: '', name: '', token: '', password: null };

// `isNeeded` means that the login page is shown. `expiredName` and `expiredId` are of a login that ended without a
// logout. It continues if the same user logs in again.
export const login = { ...NO_LOGIN, isNeeded: false, expiredName: '', expiredId: '', ...readStorage('sessionStorage', 'login') };

let onChange = () => {};
export function onLoginChange(listener) {
	onChange = listener;
}

// Storage may be unavailable in a private window. The console then forgets the item when the page is reloaded.
export function readStorage(storage, key) {
	try {
		return JSON.parse(window[storage].getItem(key));
	} catch {
		return null;
	}
}

export function writeStorage(storage, key, value) {
	try {
		if (value === null) window[storage].removeItem(key);
		else window[storage].setItem(key, JSON.stringify(value));
	} catch {
		/* see readStorage */
	}
}

export function setToken(token) {
	login.token = token;
	writeStorage('sessionStorage', 'login', token ? { id: login.id, name: login.name, token } : null);
}

function change({ token, ...fields }) {
	const isResumed = Boolean(fields.name) && fields.name === login.expiredName;
	const hasEnded = Boolean(login.id && fields.isNeeded);
	Object.assign(login, { isNeeded: false, expiredName: '', expiredId: '', ...fields }, isResumed && { id: login.expiredId });
	setToken(token);
	onChange({ mayResume: isResumed || Boolean(login.expiredName), hasEnded });
}

export const keepsPassword = (token) => token.split('.').length === 3;
export const beginLogin = (name, password, token) =>
	change({ id: crypto.getRandomValues(new Uint32Array(2)).join(), name, password: keepsPassword(token) ? password : null, token });
export const continueWithoutLogin = () => change(NO_LOGIN);
export const requireLogin = () =>
	login.isNeeded || change({ ...NO_LOGIN, isNeeded: true, expiredName: login.name, expiredId: login.id });

const endedLogins = () => readStorage('localStorage', 'endedLogins') ?? [];

export function forgetLogin() {
	writeStorage('localStorage', 'endedLogins', [login.id, ...endedLogins()].slice(0, MAX_ENDED_LOGINS));
	change({ ...NO_LOGIN, isNeeded: true });
}

export function followLogout() {
	if (login.id && endedLogins().includes(login.id)) change({ ...NO_LOGIN, isNeeded: true });
}
// A tab that was frozen, or was in the back-forward cache, has missed the storage event.
for (const type of ['storage', 'pageshow', 'visibilitychange']) addEventListener(type, followLogout);
