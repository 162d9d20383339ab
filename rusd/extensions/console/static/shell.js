// Formats commands that are safe to paste into a shell. The output equals that of rusd/runtime/shell.py, which gives
// the reasons for the rules. Arguments and flag values are binary strings.

import { decodeUtf8, toBytes } from './bytes.js';
import { h } from './dom.js';
import { login } from './session.js';
import { cluster } from './status.js';
import { button, copyToClipboard, muted } from './widgets.js';

function quoteWord(bytes) {
	if (bytes.includes('\0')) return '(no shell can pass a NUL byte)';
	const text = decodeUtf8(bytes);
	if (text !== null && !/[\\`]|(?! )[\p{C}\p{Z}]/u.test(text))
		return /^(?![=%])[\w@%+=:,./-]+$/.test(text) ? text : `'${text.replaceAll("'", `'"'"'`)}'`;
	const body = bytes.replace(/\n+$/, '');
	const escaped = body.replace(/[^\w ./:,=@+-]|^-/g, (byte) => `\\${byte.charCodeAt(0).toString(8).padStart(3, '0')}`);
	return `"$(printf '${escaped}')"${"$'\\n'".repeat(bytes.length - body.length)}`;
}

// `command` is trusted text. A flag whose value is true is written without a value, and one that is false is left out.
export const formatCommand = (command, flags, ...words) =>
	[
		command,
		...Object.entries(flags)
			.filter(([, value]) => value !== false)
			.map(([name, value]) => (value === true ? `--${name}` : `--${name}=${quoteWord(String(value))}`)),
		...(words.some((word) => word.startsWith('-')) ? ['--'] : []),
		...words.map(quoteWord),
	].join(' ');

export const renderCommand = (text) =>
	h(
		'div',
		{ class: 'command' },
		h('pre', {}, text),
		button('Copy', () => copyToClipboard(text), 'quiet'),
	);

// Draws a `rusd ctl` command that reaches this member as this user, unless `flags` has other endpoints. The machines of a
// cluster from `rusd init` have a context for that.
export function renderCtlCommand(subcommand, flags, ...words) {
	if (cluster().isFromInit)
		return [renderCommand(formatCommand(`rusd ctl ${subcommand}`, flags, ...words)), h('p', {}, muted('Run it on a member’s machine.'))];
	const allFlags = { endpoints: location.origin, user: toBytes(login.name) || false, ...flags };
	return [
		renderCommand(formatCommand(`rusd ctl ${subcommand}`, allFlags, ...words)),
		allFlags.endpoints.startsWith('https:') &&
			h('p', {}, muted('Set ETCDCTL_CACERT, and for a client certificate also ETCDCTL_CERT and ETCDCTL_KEY.')),
	];
}
