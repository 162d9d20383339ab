// Loads the Keys page's list for a search text: a tree, and the feed that keeps it up to date.

import { ApiError, call, UNAVAILABLE } from '../api.js';
import { parseKey, prefixEnd, prefixRange } from '../bytes.js';
import { range } from '../kv.js';
import { covers, fetchPermissions, permissions } from '../permissions.js';
import { cluster, requireLeader } from '../status.js';
import { Feed } from './feed.js';
import { Search } from './search.js';
import { Tree } from './tree.js';
import { TreeView } from './tree-view.js';

// Returns the `previous` listing if its tree is still right, and otherwise a new one that continues its feed. Throws ApiError.
export async function loadListing({ text, expanded, previous, hasRestarted }, signal) {
	requireLeader('Keys');
	if (cluster().role.isCopying) throw new ApiError('keys cannot be listed until this standby has its copy', UNAVAILABLE);
	const { isAdmin, reads } = permissions.value?.version ? permissions.value : await fetchPermissions();
	const readable = isAdmin ? [['\0', '\0']] : reads;
	const hasSameKeys = JSON.stringify(previous?.readable) === JSON.stringify(readable);
	if (hasSameKeys && !hasRestarted && !previous.tree.error && previous.feed.state !== 'canceled') {
		await previous.feed.connect();
		return previous;
	}
	previous?.feed.disconnect();
	const { revision, ...listing } = await newListing(text, readable, expanded, hasSameKeys ? previous : null);
	if (signal.aborted) return null; // a later load may already be using the feed
	const { feed, tree } = listing;
	feed.attach(tree, revision);
	if (previous && !hasSameKeys) feed.addNote('This list has started over, because your permissions have changed.');
	else if (previous && hasRestarted)
		feed.addNote('The member has restarted. If it was restored, the changes below may be undone, and others may be missing.');
	// The rows need not wait for the watch. If it fails, the next load repeats it and reports the error.
	feed.connect().catch(() => {});
	return listing;
}

// A text that ends with a slash, and with which any key begins, selects only that prefix. Any other text is also
// searched for within keys, so the feed must then watch all of them.
async function chooseSearch(text, readable, canList) {
	const prefix = parseKey(text);
	const isPrefixOnly =
		canList && prefix.endsWith('/') && (await range({ ...prefixRange(prefix), limit: 1, keys_only: true })).kvs.length > 0;
	return text && !isPrefixOnly ? new Search(text, readable) : null;
}

async function newListing(text, readable, expanded, previous) {
	const prefix = parseKey(text);
	const { key, range_end: end } = prefixRange(prefix);
	const canList = covers(readable, key, end);
	// A feed that continues keeps its ranges, so the text must keep its meaning.
	const search = previous ? previous.tree.search && new Search(text, readable) : await chooseSearch(text, readable, canList);
	// The watch must start from before the listing. Status needs no permission, and on a standby no source.
	const { header } = await call('maintenance/status');
	const tree = new Tree({ prefix: canList ? prefix : null, ranges: text ? [] : readable, search, expanded });
	await tree.start();
	const revision = Number(header.revision) + 1;
	const ranges = text && !search ? [[prefix, prefixEnd(prefix)]] : readable;
	const feed = previous?.feed ?? new Feed({ ranges, revision, isListed: (name) => !search || search.matches(name) });
	return { text, readable, tree, treeView: new TreeView(tree), feed, revision };
}
