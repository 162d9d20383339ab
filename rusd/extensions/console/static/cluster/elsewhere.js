// Leads to another member's console. A login is never passed on, so that a logout needs to reach only one member's tabs.

import { toBytes } from '../bytes.js';
import { inform } from '../dialog.js';
import { h } from '../dom.js';
import { renderCtlCommand } from '../shell.js';
import { paragraph } from '../widgets.js';

const webUrl = ({ clientUrls }) => clientUrls.find((url) => /^https?:/.test(url));

export const consoleLink = (member, text, className = '', hash = '') =>
	webUrl(member) && h('a', { key: member.id, class: `button ${className}`, href: `${webUrl(member)}/console${hash}` }, text);

// Offers the two ways to an action that only `member` itself accepts: its console, and a `rusd ctl` command.
export const referTo = (member, title, subcommand, ...words) =>
	inform(title, () => [
		paragraph(`Only ${member.name} accepts this request.`),
		paragraph(consoleLink(member, `Open the console of ${member.name}`)),
		paragraph('Or run:'),
		renderCtlCommand(subcommand, { endpoints: toBytes(member.clientUrls.join()) }, ...words),
	]);
