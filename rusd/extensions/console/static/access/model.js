// Loads the users and roles, and describes them in words.

import { call, ifRefused } from '../api.js';
import { formatKey, formatName, prefixEnd } from '../bytes.js';
import { fetchAuthStatus, fetchGrantsOf, fetchRolesOf } from '../permissions.js';
import { login } from '../session.js';
import { requireLeader } from '../status.js';

export const GRANT_TYPES = { READ: 'read', WRITE: 'write', READWRITE: 'read and write' };

const fetchEach = async (names, fetchOne) => new Map(await Promise.all(names.map(async (name) => [name, await fetchOne(name)])));

// Returns {isEnabled, isAdmin, users, roles, passwordless}. `users` maps names to role names, and `roles` maps names to
// grants. Users other than root see only themselves.
export async function fetchAccess(previous) {
	requireLeader('Users and roles');
	const { isEnabled, version } = await fetchAuthStatus();
	if (version === previous?.version) return previous;
	const list = await call('auth/user/list').catch(ifRefused(null));
	const users = await fetchEach(list ? (list.users ?? []) : [login.name], fetchRolesOf);
	const roleNames = list ? ((await call('auth/role/list')).roles ?? []) : users.get(login.name);
	const { users: passwordless = [] } = list ? await call('auth/user/passwordless').catch(ifRefused({})) : {};
	return { version, isEnabled, isAdmin: Boolean(list), passwordless, users, roles: await fetchEach(roleNames, fetchGrantsOf) };
}

export function describeRange({ key, end }) {
	if (!end) return `key ${formatKey(key)}`;
	if (end === '\0' && key <= '\0') return 'all keys';
	if (end === prefixEnd(key)) return `prefix ${formatKey(key)}`;
	return `keys from ${formatKey(key)}${end === '\0' ? '' : ` up to ${formatKey(end)}`}`;
}

export const describeGrant = (grant) => `${GRANT_TYPES[grant.type]}: ${describeRange(grant)}`;
export const describeRole = ({ roles }, role) => (role === 'root' ? ['full access'] : (roles.get(role) ?? []).map(describeGrant));
export const holdersOf = ({ users }, role) => [...users.keys()].filter((name) => users.get(name).includes(role));
export const listNames = (names) => names.map(formatName).join(', ') || 'none';
