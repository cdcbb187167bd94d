// The drawing of the tree. Names reach the document only as text, never as markup.
//
// If all devices fit side by side, the tree fans out from the top. Otherwise each edge gets a band,
// in which its devices fill rows. Elements are kept between two drawings, so that a device glides
// to its new place, and the dots on a link keep moving.

const MAX_DRAWN_DEVICES = 240;   // the others are counted; devices in trouble are drawn first
const MAX_NAME_WIDTH = 120;      // pixels, as all lengths here
const MIN_WIDTH = 280;
const FAN_WIDTH = 920;
const LONGEST_STATE = "turned away";   // each device has room for it, so that a fault moves nothing
const LEVEL_HEIGHT = 102;
const ROW_HEIGHT = 46;
const NOTE_HEIGHT = 13;
const BOX_HALF = 28;             // half the height of an edge's box, which has up to three lines
const MIN_BOX_WIDTH = 180;
const USUAL_BOX_WIDTH = 196;     // if there is room; a box grows beyond it to hold its notes
const INDENT = 22;
const MIN_WIDTH_FOR_SIDE_BY_SIDE = 640;
const MOVE_MS = 1200;
const ABSENT = new Set(["missing", "turned away", "failed"]);
const NAME_FONT = "12px system-ui, sans-serif";
const BOX_FONT = "600 14px system-ui, sans-serif";
const NOTE_FONT = "11px system-ui, sans-serif";
const CLOUD_SHAPE = "M-30 22a17 17 0 0 1-3-33.7a22 22 0 0 1 40-9.5a15 15 0 0 1 23 9.3a17 17 0 0 1 0 33.9z";

const ruler = document.createElement("canvas").getContext("2d");
const drawn = new Map();   // the elements of the last drawing, by key

function measureText(text, font) {
  ruler.font = font;
  return ruler.measureText(text).width;
}

// Names often differ only at their ends, so the middle is left out.
function shortenText(text, font, width) {
  const letters = [...text];
  let shown = text;
  for (let kept = letters.length - 1; kept > 1 && measureText(shown, font) > width; kept--) {
    shown = letters.slice(0, kept >> 1).join("") + "…" + letters.slice((kept >> 1) - kept).join("");
  }
  return shown;
}

// -- what is drawn --------------------------------------------------------------------------------

// Return the class of a node and of its link to the parent.
function classifyNode(node, now) {
  if (ABSENT.has(node.state)) return "lost";
  if (node.state === "unknown") return "unknown";
  if (node.slow || ["late", "abstaining"].includes(node.state)) return "slow";
  if (node.state === "done") return node.missed_rounds ? "partial" : "finished";
  const isSending = !now.waits && now.notice.kind !== "finishing";
  return ["voting", "training"].includes(node.state) && isSending ? "active" : "idle";
}

function describeDevice(device) {
  if (!WELL.has(device.state)) return device.state;
  if (device.slow) return formatLatency(device.answer_s);
  if (device.state === "done" && device.missed_rounds) return "missed " + device.missed_rounds;
  return device.home ? "from " + device.home : "";
}

function describeEdge(edge, now) {
  if (!WELL.has(edge.state) || edge.state === "unknown") return [edge.state + since(edge)];
  const sent = edge.bytes ? size(edge.bytes) + " of payload" : "";
  if (edge.state === "done" && edge.missed_rounds) return ["missed " + plural(edge.missed_rounds, "round"), sent];
  if (edge.voters === null || now.phase !== "training") return [edge.state === "voting" ? "waiting" : edge.state, sent];
  return [edge.voters + " of " + edge.awake + " voted, " + formatLatency(1 / edge.steps_per_s) + "/" + now.pace_unit.slice(0, -1), sent];
}

function makeItem(node, kind, parent, now, notes) {
  const look = classifyNode(node, now);
  const facts = [
    node.name + ": " + node.state + since(node),
    node.home && "has moved here from " + node.home,
    kind === "device" && node.missed_rounds && "missed " + plural(node.missed_rounds, "round"),
    node.answer_s && "answers in " + formatLatency(node.answer_s),
    ...(kind === "device" ? [] : notes.filter(note => !note.startsWith(node.state))),
    node.limits && "links in the topology: " + node.limits,
  ];
  return {
    key: node.name, name: node.name, state: node.state, kind, parent, look, notes,
    isMoved: Boolean(node.home), tip: facts.filter(Boolean).join("\n"), inner: [], devices: [],
  };
}

function addDevices(parent, devices, quota, now) {
  const items = devices.map(device => makeItem(device, "device", parent, now, [describeDevice(device)]));
  const notableFirst = [...items.filter(item => item.notes[0]), ...items.filter(item => !item.notes[0])];
  const kept = new Set(notableFirst.slice(0, quota));
  parent.devices = items.filter(item => kept.has(item));
  if (items.length <= quota) return;
  const name = "+" + (items.length - quota).toLocaleString("en");
  parent.devices.push({
    key: "\0more " + parent.name, name, state: "", kind: "more", parent, look: "idle", notes: ["more"],
    tip: plural(items.length - quota, "more device"), inner: [], devices: [],
  });
}

// Return the cloud as the root of items, each with its `inner` nodes and its `devices`.
function buildItems(now) {
  const state = now.phase === "training" && now.waits ? "waiting" : now.phase;
  const cloud = makeItem({ name: "cloud", state }, "cloud", null, now, []);
  const items = new Map([["cloud", cloud]]);
  const edges = now.edges.filter(isEdge);
  const fit = edges.reduce((count, edge) => count + edge.devices.length, 0) <= MAX_DRAWN_DEVICES;
  const quota = fit ? Infinity : Math.max(4, Math.floor(MAX_DRAWN_DEVICES / edges.length));
  for (const node of [...now.regions, ...edges]) {   // a region comes before the nodes below it
    const parent = items.get(node.parent);
    const notes = node.devices ? describeEdge(node, now) : [node.state + since(node)];
    const item = makeItem(node, "box", parent, now, notes.filter(Boolean));
    items.set(node.name, item);
    parent.inner.push(item);
    addDevices(item, node.devices || [], quota, now);
  }
  addDevices(cloud, now.edges.filter(node => !isEdge(node)), MAX_DRAWN_DEVICES, now);
  return cloud;
}

const listItems = item => [item, ...item.devices, ...item.inner.flatMap(listItems)];
const countLevels = item => 1 + Math.max(item.devices.length ? 1 : 0, ...item.inner.map(countLevels));

// -- where it is drawn: each item gets `x`, `y`, `width` and the `path` of its link ---------------

// Return the width that each of these devices gets.
function measureSlot(devices) {
  const widths = devices.flatMap(device => [measureText(device.name, NAME_FONT), measureText(device.notes[0], NOTE_FONT)]);
  return Math.ceil(Math.max(measureText(LONGEST_STATE, NOTE_FONT) + 4, Math.min(MAX_NAME_WIDTH, Math.max(0, ...widths)) + 8));
}

// Return the width of a box that holds its notes. It grows in steps, since their numbers change.
function measureBox(item) {
  return 20 * Math.ceil((Math.max(0, ...item.notes.map(note => measureText(note, NOTE_FONT))) + 12) / 20);
}

// Return the width that an item and all below it need in a fan.
function measureFan(item, slot) {
  const below = item.inner.reduce((sum, child) => sum + measureFan(child, slot), item.devices.length * slot);
  return Math.max(below, MIN_BOX_WIDTH, measureBox(item) + 8);
}

function placeFan(item, left, width, y, slot) {
  item.x = left + width / 2;
  item.y = y;
  item.width = Math.min(Math.max(USUAL_BOX_WIDTH, measureBox(item)), width - 8);
  const needs = item.inner.map(child => measureFan(child, slot));
  const stretch = width / needs.reduce((sum, need) => sum + need, item.devices.length * slot);
  item.inner.forEach((child, index) => {
    placeFan(child, left, needs[index] * stretch, y + LEVEL_HEIGHT, slot);
    left += needs[index] * stretch;
  });
  const step = Math.min(slot * stretch, 150);
  left += item.devices.length * (slot * stretch - step) / 2;
  item.devices.forEach((device, index) => {
    Object.assign(device, { x: left + (index + 0.5) * step, y: y + LEVEL_HEIGHT - 8, width: step });
  });
  for (const child of [...item.inner, ...item.devices]) {
    const from = y + (item.kind === "cloud" ? 22 : BOX_HALF);
    const to = child.y - (child.kind === "box" ? BOX_HALF : 11);
    const middle = (from + to) / 2;
    const start = item.x + Math.max(-30, Math.min(30, (child.x - item.x) / 6));
    child.path = `M${child.x} ${to}C${child.x} ${middle} ${start} ${middle} ${start} ${from}`;
    child.mark = [(child.x + start) / 2, middle];
  }
}

// Place an item's devices in rows that hang on lines, and return the y below the last row.
function placeRows(item, stem, top, right, lines) {
  const room = right - stem.x - 4;
  const columns = Math.max(1, Math.floor(room / measureSlot(item.devices)));
  const slot = room / columns;
  let y = top;
  for (let first = 0; first < item.devices.length; first += columns) {
    const row = item.devices.slice(first, first + columns);
    row.forEach((device, index) => {
      const x = stem.x + 4 + (index + 0.5) * slot;
      Object.assign(device, { x, y: y + 20, width: slot, path: `M${x} ${y + 11}V${y}`, isSmall: true });
    });
    const start = first ? `M${stem.x} ${stem.y}` : stem.path;
    lines.push({ key: `\0row ${first} ${item.name}`, item, path: `${start}V${y}H${row.at(-1).x}` });
    stem.y = y;
    y += ROW_HEIGHT + 6 + (row.some(device => device.notes[0]) ? NOTE_HEIGHT : 0);
  }
  return y;
}

// Place an item with `left` as its left side, then all below it; return the y below them.
function placeBands(item, left, top, width, lines) {
  const isCloud = item.kind === "cloud";
  item.width = isCloud ? 96 : Math.min(Math.max(USUAL_BOX_WIDTH, measureBox(item)), width - left - 2);
  item.x = left + item.width / 2;
  item.y = top + BOX_HALF + (isCloud ? 8 : 0);
  const right = left + item.width;
  const trunk = { x: left + (isCloud ? INDENT : 14), y: item.y + (isCloud ? 22 : BOX_HALF) };
  let y = trunk.y + 12;
  if (width >= MIN_WIDTH_FOR_SIDE_BY_SIDE && !isCloud) {
    const stem = { x: right + 18, y: item.y, path: `M${right} ${item.y}H${right + 18}` };
    y = Math.max(y, placeRows(item, stem, item.y - 18, width, lines) + 4);
  } else {
    const stem = { ...trunk, path: `M${trunk.x} ${trunk.y}` };
    y = placeRows(item, stem, y, width, lines);
  }
  for (const child of item.inner) {
    const childLeft = trunk.x + INDENT + (width >= MIN_WIDTH_FOR_SIDE_BY_SIDE ? INDENT : 0);
    y = placeBands(child, childLeft, y, width, lines);
    child.path = `M${childLeft} ${child.y}H${trunk.x}`;
    child.mark = [(childLeft + trunk.x) / 2, child.y];
  }
  if (item.inner.length) {
    lines.push({ key: "\0trunk " + item.name, item, path: `M${trunk.x} ${trunk.y}V${item.inner.at(-1).y}` });
  }
  return y;
}

// -- the elements ---------------------------------------------------------------------------------

function makeSvg(tag, attributes, text) {
  const element = document.createElementNS($("tree").namespaceURI, tag);
  for (const [name, value] of Object.entries(attributes)) element.setAttribute(name, value);
  if (text !== undefined) element.textContent = text;
  return element;
}

function makeLabel(text, kind, font, y, width) {
  return makeSvg("text", { class: kind, y }, shortenText(text, font, width));
}

// A box's note has numbers, of which nothing may be left out: on a narrow screen it is condensed.
function makeBoxNote(text, y, width) {
  const condensed = measureText(text, NOTE_FONT) > width ? { textLength: width, lengthAdjust: "spacingAndGlyphs" } : {};
  return makeSvg("text", { class: "note", y, ...condensed }, text);
}

function makeShapes(item) {
  if (item.kind === "cloud") {
    return [makeSvg("path", { class: "body", d: CLOUD_SHAPE }), makeLabel(item.name, "title", BOX_FONT, 7, 80)];
  }
  if (item.kind === "box") {
    const top = 5 - 7 * item.notes.length;
    return [
      makeSvg("rect", { class: "body", x: -item.width / 2, y: -BOX_HALF, width: item.width, height: 2 * BOX_HALF, rx: 11 }),
      makeLabel(item.name, "title", BOX_FONT, top, item.width - 12),
      ...item.notes.map((note, line) => makeBoxNote(note, top + 14 * (line + 1), item.width - 6)),
    ];
  }
  const half = item.isSmall ? 8 : 11;
  const body = { class: "body", x: -half, y: -half, width: 2 * half, height: 2 * half, rx: half / 2.2 };
  const cross = makeSvg("path", { class: "cross", d: "M-4-4l8 8m0-8l-8 8" });
  return [
    makeSvg("rect", body),
    item.look === "lost" ? cross : makeSvg("circle", { class: "lamp", r: half / 2.6 }),
    makeLabel(item.name, "name", NAME_FONT, half + 14, item.width - 4),
    makeLabel(item.notes[0], "note", NOTE_FONT, half + 14 + NOTE_HEIGHT, item.width - 2),
  ];
}

// Return the group with this key; `fill` makes its children again only if `content` has changed.
function keepGroup(key, layer, className, content, fill) {
  if (!drawn.has(key)) drawn.set(key, { group: $(layer).appendChild(makeSvg("g", {})) });
  const entry = drawn.get(key);
  entry.isUsed = true;
  entry.group.setAttribute("class", className);
  const signature = JSON.stringify(content);
  if (entry.signature !== signature) entry.group.replaceChildren(...fill());
  entry.signature = signature;
  return entry.group;
}

function drawLink(key, path, look, mark) {
  keepGroup("link " + key, "tree-links", "link " + look, [path, look], () => {
    const parts = [makeSvg("path", { class: "wire", d: path }), makeSvg("path", { class: "flow", d: path })];
    if (look === "lost" && mark) {
      parts.push(makeSvg("path", { class: "cross", d: `M${mark[0] - 5} ${mark[1] - 5}l10 10m0-10l-10 10` }));
    }
    return parts;
  });
}

function drawNode(item) {
  const className = ["node", item.kind, item.look, item.isMoved ? "moved" : ""].join(" ");
  const content = [item.name, item.notes, item.width, item.look, item.isSmall, item.tip];
  const fill = () => [makeSvg("title", {}, item.tip), ...makeShapes(item)];
  const group = keepGroup("node " + item.key, "tree-nodes", className, content, fill);
  const parent = item.parent?.name ?? "";
  const before = group.style.transform;
  group.style.transform = `translate(${item.x}px, ${item.y}px)`;
  if (before && group.dataset.parent !== parent && !matchMedia("(prefers-reduced-motion)").matches) {
    group.animate({ transform: [before, group.style.transform] }, { duration: MOVE_MS, easing: "ease-in-out" });
  }
  Object.assign(group.dataset, { name: item.name, state: item.state, parent });
}

function drawTree(now) {
  let width = Math.max(MIN_WIDTH, $("tree").parentNode.clientWidth);
  const cloud = buildItems(now);
  const items = listItems(cloud);
  const slot = measureSlot(items.filter(item => item.kind === "device"));
  const lines = [];
  let height = (countLevels(cloud) - 1) * LEVEL_HEIGHT + 74;
  const fanWidth = measureFan(cloud, slot);
  if (fanWidth <= width) {
    // A small tree is magnified on a wide screen, for those in the last row of a room.
    width = Math.min(width, Math.max(fanWidth, FAN_WIDTH));
    placeFan(cloud, 0, width, 36, slot);
  } else {
    height = placeBands(cloud, 2, 0, width, lines);
  }
  $("tree").setAttribute("viewBox", `0 0 ${width} ${height}`);

  for (const entry of drawn.values()) entry.isUsed = false;
  for (const { key, item, path } of lines) {   // shared lines, which say nothing about one link
    drawLink(key, path, { lost: "unknown", slow: "active" }[item.look] ?? item.look);
  }
  for (const item of items) {
    if (item.parent) drawLink(item.key, item.path, item.look, item.mark);
    drawNode(item);
  }
  for (const [key, entry] of drawn) {
    if (entry.isUsed) continue;
    entry.group.remove();
    drawn.delete(key);
  }
  const looks = new Set(items.flatMap(item => [item.look, item.isMoved && "moved"]));
  for (const entry of $("tree-legend").children) entry.hidden = !looks.has(entry.dataset.look);
}
