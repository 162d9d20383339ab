// What the user may do, so that the page offers nothing that the member would refuse.

import { call, login } from './api.js';

// `reads` and `writes` are ranges of keys, [first, end]. They count where `all` is false: for all users but root.
export const rights = { all: !login.name, reads: [], writes: [] };

// Asks for the rights anew: each user may see its own roles. A page does so when it is opened.
export async function learn() {
  const { enabled = false } = await call('auth/status');
  if (enabled && !login.name) await call('maintenance/status'); // any user may ask this: so a login is asked for
  const { roles = [] } = enabled ? await call('auth/user/get', { name: login.name }) : {};
  const found = { all: !enabled || roles.includes('root'), reads: [], writes: [] };
  for (const role of found.all ? [] : roles) {
    const { perm = [] } = await call('auth/role/get', { role });
    for (const { permType = 'READ', key, range_end: end } of perm) {
      const range = [atob(key ?? '') || '\0', atob(end ?? '')];
      if (permType !== 'WRITE') found.reads.push(range);
      if (permType !== 'READ') found.writes.push(range);
    }
  }
  found.reads = apart(found.reads);
  return Object.assign(rights, found);
}

// What follows a range: it is greater than all of its keys.
const after = ([first, end]) => (end === '\0' ? '\u0100' : end || `${first}\0`);
const among = (ranges, key) => ranges.some((range) => range[0] <= key && key < after(range));

// The ranges in the order of their keys, without those that lie within another.
function apart(ranges) {
  let last = '';
  return ranges
    .sort((one, other) => (one[0] < other[0] || (one[0] === other[0] && after(one) > after(other)) ? -1 : 1))
    .filter((range) => {
      const more = after(range) > last;
      if (more) last = after(range);
      return more;
    });
}

export const mayWrite = (key) => rights.all || among(rights.writes, key);
// The page compares a key with what it showed before it changes it, and that needs the right to read it too.
export const mayChange = (key) => mayWrite(key) && (rights.all || among(rights.reads, key));
// Where a range to read and one to write overlap, the overlap begins with one of them.
export const mayCreate = () => rights.all || [...rights.reads, ...rights.writes].some(([first]) => mayChange(first));
