// The live page: receives the state of the run, and shows it. tree.js draws the nodes.
//
// Each update changes `run`, and `render` then sets every part of the page from it, also to
// nothing. So no part can keep what an earlier state or an earlier run has put there.

const $ = id => document.getElementById(id);
const make = (tag, name, text) => {
  const node = document.createElement(tag);
  if (name) node.className = name;
  if (text !== undefined) node.textContent = text;
  return node;
};
const RETRY_MS = 1000;
const MAX_SILENCE_MS = 30000;   // three times KEEPALIVE_INTERVAL_S of server.py
const PHASES = { waiting: "waiting", training: "training", done: "done", stopped: "stopped", paused: "waiting for the next run" };
const WELL = new Set(["training", "voting", "waiting", "unknown", "done", "stopped", "paused"]);   // other states are troubles
const WORST = "\0worst ", PAYLOAD = "\0payload";   // as in content.py; no metric has such a name
const EVALUATORS = "\0evaluators", MISSING = "\0missing";
const OWN = new Set(["round", "steps", "wall_s", "lr", "loss", "train_loss", PAYLOAD, EVALUATORS, MISSING]);
const AXES = { round: "rounds", wall_s: "time", bytes_all: "payload" };
const NOTICE_OF_LOST_CLOUD = {
  kind: "stopped",
  title: "The cloud does not answer",
  lines: ["This is the last known state. The page continues when the cloud is back."],
};
const NOTICE_OF_OLD_ADDRESS = {
  kind: "stopped",
  title: "This tab needs the new address",
  lines: ["Another run answers here, with another token. Open the address that hierfl has printed for it after “page:”."],
};
let run = null, rows = [], now = null;   // the state, its `history` and its `now`
let axis = "round";
let isConnected = false;
let lost = null;   // without a connection, the notice that says why
let said = "";     // the answer to the last button

// -- words ----------------------------------------------------------------------------------------

function size(bytes) {
  const units = ["B", "kB", "MB", "GB", "TB", "PB"];
  let at = 0;
  while (bytes >= 999.5 && at < units.length - 1) { bytes /= 1000; at++; }
  return (at ? bytes.toPrecision(3) : Math.round(bytes)) + " " + units[at];
}
function duration(seconds) {
  const s = Math.round(seconds);
  if (seconds < 10) return Number(seconds.toFixed(1)) + " s";
  if (s < 60) return s + " s";
  if (s < 600) return Math.floor(s / 60) + " min" + (s % 60 ? " " + s % 60 + " s" : "");
  if (s < 3600) return Math.round(s / 60) + " min";
  return Math.floor(s / 3600) + " h " + Math.floor(s % 3600 / 60) + " min";
}
function formatLatency(seconds) {
  return seconds < 0.9995 ? Number((1000 * seconds).toPrecision(3)) + " ms" : duration(seconds);
}
const plural = (n, what) => n.toLocaleString("en") + " " + what + (n === 1 ? "" : "s");
const clock = at => new Date(at * 1000).toLocaleTimeString("en-GB");
function figure(name, value) {
  if (value === null || value === undefined) return "-";
  return name.endsWith("accuracy") ? (100 * value).toFixed(2) + " %" : value && Math.abs(value) < 1e-3 ? value.toExponential(3) : Number(value.toPrecision(4)).toString();
}
const total = by => Object.values(by || {}).reduce((sum, n) => sum + n, 0);
const decimal = value => value && value < 0.95 ? value.toPrecision(2) : value.toFixed(1);
const times = (full, sent) => sent ? (full / sent >= 9.95 ? Math.round(full / sent) : decimal(full / sent)) + "x" : "-";
const isEdge = one => !one.is_device;  // a Flower app may have devices at the cloud
const isHere = node => !ABSENT.has(node.state) && node.state !== "unknown";
const isOver = () => ["done", "stopped"].includes(now?.phase);
const since = node => node.since ? " since " + clock(node.since) : "";

// -- what is known of the rounds --------------------------------------------------------------------

function metrics() {
  const found = new Set();
  for (const row of rows) for (const name in row) if (!OWN.has(name) && !name.startsWith(WORST)) found.add(name);
  const order = name => [...run.first_metrics, name].indexOf(name);
  return [...found].sort((a, b) => order(a) - order(b));
}

// -- the parts of the page ----------------------------------------------------------------------------

// Both functions leave an element alone if it has the content: a reader's selection stays, and a
// screen reader does not repeat it.
function setText(id, text) {
  if ($(id).textContent !== text) $(id).textContent = text;
}
const filledFrom = new Map();   // by element's id, the data of its children as JSON
function fill(id, data, makeChildren = lines => lines.map(line => make("li", "", line))) {
  const signature = JSON.stringify(data);
  if (filledFrom.get(id) !== signature) $(id).replaceChildren(...makeChildren(data));
  filledFrom.set(id, signature);
}
function parseHtml(html) {   // the cloud draws charts and tables as for a report, with all names escaped
  return Object.assign(make("template"), { innerHTML: html }).content.childNodes;
}

function render() {
  showPhase();
  if (!run) return;
  document.title = run.name + " - hierfl";
  setText("name", run.name);
  showProgress();
  showFigures();
  showCharts();
  showControls();
  showEvents();
  showLinks();
  showTree();
  showCosts();
  showResult();
}
function showControls() {
  $("controls").hidden = !run.controls.length;
  const nodes = [...now.regions, ...now.edges.flatMap(edge => [edge, ...edge.devices])];
  const names = run.controls.length ? [...nodes.map(node => node.name), "cloud"] : [];
  const chosen = $("node").value;
  fill("node", names, () => names.map(name => new Option(name, name, false, name === chosen)));
  fill("actions", run.controls, actions => actions.map(action => {
    return Object.assign(make("button", "", action), { type: "button", onclick: () => control(action) });
  }));
  const obstacle = isOver() ? "The run has ended." : isConnected ? "" : "There is no connection to the run.";
  for (const element of [$("node"), ...$("actions").children]) element.disabled = Boolean(obstacle);
  setText("said", obstacle || said);
}
async function control(action) {
  const asked = new URLSearchParams(location.search);
  asked.set("do", action); asked.set("node", $("node").value);
  said = await fetch("control?" + asked, { method: "POST" }).then(answer => answer.text()).catch(() => "The run has not answered.");
  render();
}
function showPhase() {
  const phase = lost ? "lost" : now?.waits ? "waiting" : now?.phase;
  $("phase").className = "pill " + (phase ?? "");
  setText("phase", lost ? "connection lost" : PHASES[phase] ?? "connecting");
  document.body.classList.toggle("stale", Boolean(lost));
  document.body.classList.toggle("waits", Boolean(now?.waits));
  const notice = lost ?? now?.notice ?? { kind: "", title: "", lines: [] };
  $("notice").hidden = !notice.kind;
  $("notice").className = "notice " + notice.kind;
  setText("notice-title", notice.title);
  fill("notice-lines", notice.lines);
  fill("awaited", notice.kind === "waiting" ? now.awaited.map(line => "waiting for " + line) : []);
}
function showProgress() {
  const edges = now.edges.filter(isEdge).length, devices = now.edges.reduce((n, edge) => n + (isEdge(edge) ? edge.devices.length : 1), 0);
  $("what").textContent = [run.algorithm, run.model + (now.d ? ", " + plural(now.d, "parameter") : ""),
    (edges ? plural(edges, "edge") + ", " : "") + plural(devices, "device")].join(" · ");
  $("round").textContent = now.round ? "round " + now.round.toLocaleString("en") + (run.rounds ? " of " + run.rounds.toLocaleString("en") : "") : now.phase === "done" ? "no rounds of training" : "before the first round";
  $("time").textContent = [now.seconds ? duration(now.seconds) + (run.simulated ? " simulated" : "") + (now.phase === "training" ? " so far" : "") : "", now.left ? duration(now.left) + " left" : ""].filter(Boolean).join(", ");
  $("share").style.width = 100 * now.share + "%";
  $("pace-title").textContent = now.pace_unit + " per second";
  $("pace").textContent = now.steps_per_s ? decimal(now.steps_per_s) : "-";
  $("pace-note").textContent = now.waits ? "the run waits" : now.steps_per_s ? "mean, with the pauses between rounds" : "";
  // Headers are counted per round, so the headers of the most recent steps are still missing.
  const sent = total(now.bytes) + now.recent_payload;
  const network = total(now.network_bytes) && total(now.network_bytes) + now.recent_payload;
  $("sent").textContent = network || sent ? size(network || sent) : "-";
  $("sent-note").textContent = network ? "with all headers; payload " + size(sent).replace(" ", "\u00a0") : sent ? "payload only" : "";
}
function showResult() {
  const result = now.result;
  fill("files", lost ? [] : result.files);
  fill("hash", lost ? [] : result.checksums, lines => lines.map(line => make("div", "", line)));
  setText("survived", run.faults && !lost ? "survived: " + run.faults : "");
  fill("downloads", isConnected ? run.downloads : [], links => links.map(([label, route]) => {
    return Object.assign(make("a", "", label), { href: route + location.search });   // with the token
  }));
  $("warning-card").hidden = !result.warnings.length;
  fill("warnings", result.warnings);
  $("summary-card").hidden = !result.text;
  setText("summary", result.text);
  $("share-card").hidden = !result.shares;
  fill("shares", result.shares, parseHtml);
  $("vote-card").hidden = !now.votes.length;
  fill("votes", now.votes, lines => lines.map(line => make("p", "", line)));
}
function showCosts() {
  $("cost-card").hidden = !now.costs.length && !now.energy;
  $("energy").textContent = now.energy && "energy: " + now.energy;
  $("costs").replaceChildren(...now.costs.map(([name, text]) => {
    const item = make("li", text.includes("throttled") ? "bad" : "");
    item.append(make("strong", "", name), make("span", "", text));
    return item;
  }));
}
function showLinks() {
  $("links-title").textContent = "Payload" + (now.baseline && ", compared with " + now.baseline);
  $("links-round").textContent = now.bytes_round ? "until round " + now.bytes_round.toLocaleString("en") : "";
  const above = { device: now.edges.some(isEdge) ? "edges" : "cloud", edge: now.regions.length ? "cloud or region" : "cloud", region: "cloud" };
  $("links").replaceChildren(...Object.entries(now.bytes).filter(([, sent]) => sent).map(([link, sent]) => {
    const [child, way] = link.split("_"), full = now.baseline_bytes[link];
    const words = way === "up" ? child + "s to " + above[child] : above[child] + " to " + child + "s";
    const box = make("div"), row = make("div", "row"), bar = make("div", "bar"), fill = make("i");
    row.append(make("span", "", words), make("span", "dim", size(sent) + (full ? " instead of " + size(full) + " (" + times(full, sent) + ")" : "")));
    fill.style.width = 100 * sent / Math.max(full, sent) + "%";
    bar.append(fill); box.append(row, bar);
    return box;
  }));
  if (!total(now.bytes)) $("links").append(make("p", "dim", "No round is done yet."));
}
function showTree() {
  const all = now.edges.flatMap(edge => isEdge(edge) ? edge.devices : [edge]);
  const there = all.filter(isHere).length;
  const isKnown = !lost && ["waiting", "training"].includes(now.phase);
  $("quorum").textContent = isKnown ? there + " of " + plural(all.length, "device") + " connected" : "";
  drawTree(now);
}
function showEvents() {
  fill("events", run.events, events => events.toReversed().map(event => {
    const item = make("li", event.bad ? "bad" : "");
    item.append(make("span", "dim", clock(event.at)), make("strong", "", event.node), make("span", "", event.text));
    return item;
  }));
}
function showFigures() {
  const [main] = metrics();
  // At the end, the cards show the model that counts. Not every round may be evaluated.
  const evaluated = now.best ? { ...rows.find(row => row.round === now.best.round), ...now.best } : rows.findLast(row => "loss" in row || main in row) ?? {};
  // The evaluation may lag behind the round that the page shows at its top.
  const gap = evaluated[MISSING] ? `, on only ${evaluated[EVALUATORS]} of ${evaluated[EVALUATORS] + evaluated[MISSING]} devices` : "";
  const after = row => "after round " + row.round.toLocaleString("en");
  const describe = (name, remark) => (now.best ? "the best model, " : "") + after(evaluated) + gap + remark
    + (WORST + name in evaluated ? ", worst device " + figure(name, evaluated[WORST + name]) : "");
  const accuracies = main === "accuracy" ? rows.filter(row => !row[MISSING]).map(row => row[main]).filter(Number.isFinite) : [];
  const highest = accuracies.length ? ", highest " + figure(main, Math.max(...accuracies)) : "";
  setText("metric-name", main ?? "metric");
  setText("metric", figure(main, evaluated[main]));
  setText("metric-note", main in evaluated ? describe(main, highest) : rows.length ? "not evaluated" : "");
  const trained = "loss" in evaluated ? evaluated : rows.at(-1);
  const training = Number.isFinite(trained?.train_loss) ? ", training " + figure("loss", trained.train_loss) : "";
  setText("loss", figure("loss", evaluated.loss));
  setText("loss-note", "loss" in evaluated ? describe("loss", training) : trained ? "not evaluated" + (training && training + " " + after(trained)) : "");
}
function showCharts() {
  const none = now.phase === "done" && !rows.length ? "There were no rounds of training." : rows.length ? "There are no metrics yet." : "No round is done yet.";
  fill("charts", run.charts[axis] || `<p class="dim">${none}</p>`, parseHtml);
}
for (const [key, words] of Object.entries(AXES)) {
  const button = make("button", "", words);
  button.type = "button";
  button.setAttribute("aria-pressed", key === axis);
  button.onclick = () => {
    axis = key;
    for (const one of $("axes").children) one.setAttribute("aria-pressed", one === button);
    render();
  };
  $("axes").append(button);
}

// -- the connection -----------------------------------------------------------------------------------

function patched(old, news) {  // see diff_states() in content.py
  if (Array.isArray(news)) return news[0];
  for (const key in news) old[key] = patched(old[key], news[key]);
  return old;
}
// The page never stops listening: the run may be resumed, or another one may start at this address.
function connect() {
  const source = new EventSource("events" + location.search);
  let silence = setTimeout(fail, MAX_SILENCE_MS);
  function receive(state) {
    run = state; rows = run.history; now = run.now; isConnected = true; lost = null;
    clearTimeout(silence);
    silence = setTimeout(fail, MAX_SILENCE_MS);
    render();
  }
  function retry(notice) {
    isConnected = false; lost = notice; said = "";
    setTimeout(connect, RETRY_MS);
    render();
  }
  function close() {
    source.close();
    clearTimeout(silence);
  }
  async function fail() {
    const wasRefused = source.readyState === EventSource.CLOSED;   // a server has answered
    close();
    // An EventSource does not tell the status of the answer.
    const answer = wasRefused && await fetch(location.href, { method: "HEAD" }).catch(() => null);
    retry(answer?.status === 403 ? NOTICE_OF_OLD_ADDRESS : isOver() ? null : NOTICE_OF_LOST_CLOUD);
  }
  source.addEventListener("whole", event => receive(JSON.parse(event.data)));
  source.addEventListener("change", event => receive(patched(run, JSON.parse(event.data))));
  source.addEventListener("bye", () => { close(); retry(null); });
  source.onerror = fail;
}
addEventListener("resize", render);
connect();
