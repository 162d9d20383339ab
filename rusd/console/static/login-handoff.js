// One login for the consoles of all members. A browser keeps it for each address, so the page of another member asks
// this one for its token: that is never in an address, a log or the history. Each checks that the other is a member's.

import { call, keep, login } from './api.js';
import { h } from './dom.js';
import { consoleOf } from './status.js';

// Without a login there is nothing to hand over, and from HTTPS to HTTP none is.
const shares = (url) => login.token && (location.protocol !== 'https:' || url.startsWith('https:'));

export const linkTo = (member, text, look = '') => {
  const url = consoleOf(member);
  const onclick = (event) => {
    if (!shares(url)) return;
    event.preventDefault();
    visit(url);
  };
  return url && h('a', { class: `button ${look}`, href: url, onclick }, text);
};

// Opens the console of another member: with this login in a tab of its own, and without one in this tab.
export function visit(url) {
  const { origin } = new URL(url),
    tab = shares(url) ? open(`${url}?arrival`) : null;
  if (!tab) {
    location.href = url;
    return;
  }
  addEventListener('message', function give(asked) {
    if (asked.source !== tab || asked.origin !== origin) return;
    removeEventListener('message', give);
    tab.postMessage({ name: login.name, token: login.token }, origin);
  });
}

// Takes the login of the page that has opened this one, if that is a member's, and goes on to the console.
export function arrive() {
  const from = window.opener,
    goOn = () => location.replace(location.pathname),
    late = setTimeout(goOn, from ? 10000 : 0);
  window.opener = null; // no page that this tab shows later reaches the other
  addEventListener('message', async ({ source, origin, data }) => {
    if (source !== from) return;
    Object.assign(login, { name: data.name, token: data.token });
    clearTimeout(late);
    const { members = [] } = await call('overview/members').catch(() => ({}));
    const urls = members.flatMap(({ member }) => member.clientURLs ?? []);
    // "null" is the origin of a page in a sandbox, and of the URL of a Unix socket.
    if (origin !== 'null' && urls.some((url) => new URL(url).origin === origin)) keep();
    goOn();
  });
  from?.postMessage('arrival', '*');
}
