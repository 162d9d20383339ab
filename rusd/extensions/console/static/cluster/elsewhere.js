// Leads to another member's console. A login is never passed on, because a URL is no place for a token.

import { toBytes } from '../bytes.js';
import { inform } from '../dialog.js';
import { h } from '../dom.js';
import { login } from '../session.js';
import { renderCtlCommand } from '../shell.js';
import { awaitsPromotion } from '../status.js';
import { paragraph } from '../widgets.js';

// A learner accepts no login.
const webUrl = (member) => !(login.name && awaitsPromotion(member)) && member.clientUrls.find((url) => /^https?:/.test(url));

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
