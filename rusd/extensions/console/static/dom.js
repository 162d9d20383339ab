// Draws the document from state. A view is a function that describes elements with `h`, and `render` makes the DOM
// match the description. Everything is drawn again after each event handler, and after `redraw`.

const SVG_NAMESPACE = 'http://www.w3.org/2000/svg';
const SVG_TAGS = new Set(['svg', 'path', 'rect']);
const descriptions = new WeakMap(); // what each element was last drawn from

// Describes an element: h('button', {class: 'quiet', onclick: f}, 'Text', child). Text is never parsed as HTML. `style`
// is an object, because the Content Security Policy forbids the style attribute. `ondraw(element)` runs after each
// update. An element is replaced, not updated, if its `key` changes. Each item of a list needs a key if it has a control:
// the element, and so the focus, then follows the item when other items come and go.
export const h = (tag, properties, ...children) => ({ tag, properties, children });

// Updates the children of `parent` in place, so that they keep their focus and scroll position. A description that is
// the same object as before is skipped, so a view can cache an expensive part.
export function render(parent, ...children) {
	const wanted = children.flat(Infinity);
	const old = [...parent.childNodes];
	const unused = new Set(old);
	const byKey = new Map(old.map((node) => [descriptions.get(node)?.properties.key, node]));
	const nodes = wanted.map((child, index) => {
		const key = child?.properties?.key;
		const candidates = [old[index], key !== undefined && byKey.get(key)];
		return candidates.find((node) => node && canReuse(node, child) && unused.delete(node)) ?? create(child);
	});
	// Removals come first, so that the remaining nodes need not move. A node that moves loses the focus.
	for (const node of unused) node.remove();
	let next = parent.firstChild;
	nodes.forEach((node, index) => {
		if (node === next) next = node.nextSibling;
		else parent.insertBefore(node, next);
		update(node, wanted[index]);
	});
}

function create(child) {
	if (!child?.tag) return document.createTextNode('');
	return SVG_TAGS.has(child.tag) ? document.createElementNS(SVG_NAMESPACE, child.tag) : document.createElement(child.tag);
}

function canReuse(node, child) {
	const old = descriptions.get(node);
	return old?.tag === child?.tag && old?.properties.key === child?.properties?.key;
}

function update(node, child) {
	if (!child?.tag) {
		// A false condition leaves an empty text node, which keeps its siblings in their places.
		if (node.data !== (child || '')) node.data = child || '';
		return;
	}
	const old = descriptions.get(node);
	if (old === child) return;
	descriptions.set(node, child);
	render(node, child.children); // first, because the value of a select needs its options
	for (const name of Object.keys({ ...old?.properties, ...child.properties }))
		if (old?.properties[name] !== child.properties[name]) setProperty(node, name, child.properties[name]);
	child.properties.ondraw?.(node);
}

function setProperty(element, name, value) {
	if (name === 'key' || name === 'ondraw') return;
	if (name.startsWith('on')) element[name] = value ? withRedraw(value) : null;
	else if (name === 'style') {
		element.style.cssText = '';
		Object.assign(element.style, value);
	} else if (name === 'value' && element.localName !== 'option') {
		if (element.value !== value) element.value = value ?? '';
	} else if (value === undefined || value === null || value === false) element.removeAttribute(name);
	else element.setAttribute(name, value === true ? '' : value);
}

export const withRedraw = (handler) => (event) => {
	handler(event);
	draw();
};

const MIN_PAUSE_MS = 10;
let drawDocument = null;
let isDrawing = false;
let timer = 0;
let pausedUntil = 0;

export function drawWith(drawFunction) {
	drawDocument = drawFunction;
}

// Draws at once, unless an event fires within a draw.
export function draw() {
	if (isDrawing) return redraw();
	clearTimeout(timer);
	timer = 0;
	const startedAt = performance.now();
	isDrawing = true;
	try {
		drawDocument();
	} finally {
		isDrawing = false;
	}
	const now = performance.now();
	pausedUntil = now + Math.max(MIN_PAUSE_MS, 2 * (now - startedAt));
}

// Draws soon. Calls are coalesced, and drawing takes at most a third of the time.
export function redraw() {
	timer ||= setTimeout(draw, pausedUntil - performance.now());
}
