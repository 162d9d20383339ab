// Gives an application access to a cluster from `rusd init`, as `rusd cert issue` does.

import { call } from '../api.js';
import { formatName, parseKey, prefixRange, toBytes } from '../bytes.js';
import { issueCertificate } from '../certificates.js';
import { confirm, InputError } from '../confirm.js';
import { inform, renderField } from '../dialog.js';
import { login } from '../session.js';
import { formatCommand, renderCommand } from '../shell.js';
import { button, download, paragraph, warning } from '../widgets.js';
import { checkName, NAME_FIELD, userFacts } from './actions.js';
import { describeRole, fetchAccess, listNames } from './model.js';

// Each prefix has a role of its own, so that no existing role gains permissions for other users.
const roleFor = (prefix) => `readwrite:${prefix}`;

async function grantPrefix({ roles }, user, prefix) {
	const role = roleFor(prefix);
	const { key, range_end: end } = prefixRange(parseKey(prefix));
	if (!roles.has(role)) await call('auth/role/add', { name: role });
	await call('auth/role/grant', { name: role, perm: { permType: 'READWRITE', key: btoa(key), range_end: btoa(end) } });
	await call('auth/user/grant', { user, role });
}

function showFiles(name, { endpoints, files }) {
	const [cacert, cert, key] = files.map(([file]) => toBytes(file));
	inform(`The files of ${formatName(name)}`, () => [
		warning('Save all three files now. The key is a secret, and exists only in this dialog.'),
		paragraph(files.map(([file, text]) => [button(`Save ${file}`, () => download(file, new Blob([text]))), ' '])),
		paragraph('Try them, or give etcdctl the same flags:'),
		renderCommand(formatCommand('rusd ctl member list', { endpoints: toBytes(endpoints.join()), cacert, cert, key })),
		paragraph('A client of the JSON gateway, such as curl or Patroni, also needs a password. Set one with Change password.'),
	]);
}

export const giveAccess = (shown, user = '') =>
	confirm({
		title: 'Issue a certificate',
		label: 'Issue',
		shown,
		read: () => fetchAccess(shown),
		facts: (access, { name, prefix }) => [...userFacts(access, name), ...describeRole(access, roleFor(prefix))],
		values: { name: user, prefix: '' },
		view: ({ users }, values) => [
			paragraph('An application logs in with its certificate, which is valid for a year. A new name becomes a new user.'),
			renderField(values, NAME_FIELD),
			users.has(values.name) &&
				warning(`This user exists, and keeps its earlier certificates. Its roles: ${listNames(users.get(values.name))}.`),
			renderField(values, { name: 'prefix', label: 'Prefix', hint: 'The keys that it may read and write. Leave empty to grant nothing.' }),
			paragraph('The same on a member’s machine:'),
			renderCommand(formatCommand('rusd cert issue', { prefix: parseKey(values.prefix) || false }, toBytes(values.name) || 'NAME')),
		],
		apply: async (access, { name, prefix }) => {
			if (checkName(name).includes('/') || name === 'rusd-ca') {
				throw new InputError('The user’s files are named after it, so it cannot contain a slash or be rusd-ca.');
			}
			const { id } = login;
			const issued = await issueCertificate(name);
			// A user that is created without a password can never get one.
			if (!access.users.has(name)) await call('auth/user/add', { name, password: crypto.randomUUID() });
			if (prefix) await grantPrefix(access, name, prefix);
			if (login.id === id) showFiles(name, issued);
		},
	});
