"use strict";
/* Draws the state of the cluster, which the peer sends as server-sent events (/events). The functions insert data as text and attributes,
   never as HTML, because other peers can send any text. */

const MAX_POINTS = 600, MAX_EVENTS = 200, RECONNECT_MS = 5000, SILENT_MS = 5000;
const { REASONS, MAX_WAITS, ALONE_ROUNDS, STATES, PROBLEMS, TIME_PARTS, FURTHER } = /*constants*/null; /* page.py explains them */
const CLOSING = { first: "non-blocking", none: "non-blocking", barrier: "blocking", quorum: "non-blocking (quorum)", deadline: "non-blocking (deadline)" };
const EVENT_KINDS = { "keeps-up": "keeps up", still: "stalled", "goes-on": "continues", back: "returned", edge: "exchange", differs: "problem" };
const SVG = "http://www.w3.org/2000/svg";
const $ = (id) => document.getElementById(id);

/* about: the options of the run. current: the newest state. receivedAt: when this state arrived. drawnGraph: the graph that the page shows now */
let about = null, current = null, curve = [], testCurve = [], events = new Map(), receivedAt = 0, drawnGraph = "";

/* helpers */

function element(name, attributes = {}, ...children) {
  const node = SVG_NAMES.has(name) ? document.createElementNS(SVG, name) : document.createElement(name);
  set(node, attributes);
  node.append(...children);
  return node;
}
const SVG_NAMES = new Set(["g", "line", "path", "circle", "text", "title", "rect"]);
function set(node, attributes) {
  for (const [name, value] of Object.entries(attributes)) {
    if (value === null) node.removeAttribute(name); else if (node.getAttribute(name) !== String(value)) node.setAttribute(name, value);
  }
}
function setText(node, text) { if (node.textContent !== text) node.textContent = text; }
/* Numbers look as in the terminal (terminal/numbers.py, terminal/progress.py). The peer sends the texts of metrics. */
const percent = (share) => share > 0 && share < 0.005 ? "<1%" : `${Math.round(100 * share)}%`;
const whole = (value) => value === null || value === undefined ? "–" : Math.round(value).toLocaleString("en");
function loss(value) {
  if (value === null || value === undefined) return "–";
  const size = Math.abs(value), rounded = +value.toPrecision(3);
  if (!size || size >= 0.001 && size < 1000) return value.toFixed(4);
  return size >= 0.0001 && size < 1 ? String(rounded) : rounded.toExponential().replace(/(?<=e[+-])\d$/, "0$&");
}
const roundTrip = (seconds) => seconds === null ? "–" : `${+(1000 * seconds).toPrecision(2)} ms`;
const routeOf = (link) => link.forwarder ? `forwarded through ${link.forwarder}` : link.route || "–";
const hasExchanged = (link) => Number.isFinite(link?.staleness);
const isLate = (link) => link.staleness >= 0.5;
function exchangeRate({ exchange_rate: rate }) {
  return rate === null ? "–" : rate < 0.1 ? `${+(60 * rate).toPrecision(2)}/min` : `${+rate.toPrecision(2)}/s`;
}
const staleness = (link) => String(+link.staleness.toFixed(link.staleness < 10 ? 1 : 0));
const lateness = (link) => `${staleness(link)} ${staleness(link) === "1" ? "round" : "rounds"} late`;
function duration(seconds) {
  if (seconds < 9.95) return `${seconds.toFixed(1)} s`;
  const all = Math.round(seconds), minutes = Math.floor(all / 60);
  return minutes >= 60 ? `${Math.floor(minutes / 60)} h ${minutes % 60} min` : minutes ? `${minutes} min ${all % 60} s` : `${all} s`;
}
const MAX_NAMED = 8;
/* Return for instance "Peer 1 is", or "Peers 1, 2 and 5 are". */
function peersAre(rows) {
  const ids = rows.map((row) => row.peer), names = ids.length > MAX_NAMED ? [...ids.slice(0, MAX_NAMED - 1), `${ids.length - MAX_NAMED + 1} more`] : ids;
  return ids.length === 1 ? `Peer ${ids[0]} is` : `Peers ${names.slice(0, -1).join(", ")} and ${names.at(-1)} are`;
}

/* `row` is the entry of a peer in the state. row.age: how many seconds ago the peer published its data; null if there are no data */

/* While the page is live, it shows the view of the last update, however late the browser draws it. */
const isLive = () => $("live").classList.contains("on");
/* Without its peer, the page has no news of the others either. */
const isStale = () => !isLive() && !current.end;
const ownRow = () => current.peers.find((row) => row.peer === about.peer);
/* The seconds that the run had trained before this process resumed it. */
const secondsBefore = () => current.resumed && Math.max(0, ownRow()?.run_seconds - ownRow()?.seconds) || 0;
const ageOf = (row) => row.age === null ? null : row.age + (isLive() ? 0 : performance.now() - receivedAt) / 1000;
const isOld = (row) => row.age === null || !current.end && ageOf(row) > about.old_after;
/* A peer is lost if the peer that serves this page has lost it. It is also lost if its data are old and a neighbour with newer data has lost it. */
const isLost = (row) => row.membership === "suspect" || isOld(row) && !hasLeft(row) && current.peers.some((other) => !isOld(other) && other.broken_links.includes(row.peer));
const hasLeft = (row) => row.membership === "left";
const rowsWithData = () => current.peers.filter((row) => row.age !== null);
const verdictOf = (row) => current.findings.find(({ peer }) => peer === row.peer)?.verdict;
const faults = () => current.findings.filter(({ verdict }) => verdict !== "evicted");
const isFaulty = (row) => faults().some(({ peer }) => peer === row.peer);
const problemsOf = (row) => current.end || isLost(row) || hasLeft(row) ? {} : row.problems || {};
function stateOf(row) {
  if (verdictOf(row) && (hasLeft(row) || !isLost(row))) return verdictOf(row);
  if (current.end && !isLost(row)) return "";
  if (hasLeft(row)) return "left";
  if (row.membership === "absent") return "not joined yet";
  if (isLost(row)) return "lost";
  if (problemsOf(row).trainer_hung) return "hung";
  if (row.script) return row.script.state === "training" ? "" : STATES[row.script.state] || row.script.state;
  if (isIdle(row)) return "idle";
  return row.state === "training" ? "" : row.state || "";
}

/* Properties of the algorithm. With sharded batches, all peers have the same model and compute one shard of every batch. A peer without a
   shard is idle, because steps are faster without it. If each peer has its own rounds, no other peer closes them. */
const sharesBatches = () => about.algorithm === "shared-batch";
const hasCommonRounds = () => about.closing !== "none";
const isScript = () => about.task === "script";
const partOf = (row) => row.script ? !isLost(row) && !hasLeft(row) && row.script.part || null : row.part;
const isIdle = (row) => row.script ? row.script.state === "resting" : row.part === null && row.state === "training" && current.peers.some((other) => other.part);
const numPeers = () => isScript() ? current.peers.length : about.num_peers;

/* Return the peers for which a peer waits in its current round, and for how long. Return null if it does not wait, or if its data are old. */
function waitOf(row) {
  if (row.age === null || isOld(row) || isLost(row) || !row.waits_for.length) return null;
  return { peers: row.waits_for, seconds: row.waits_seconds + ageOf(row) };
}
function waitText({ peers, seconds }) {
  const names = peers.length === 1 ? `peer ${peers[0]}` : `peers ${peers.slice(0, -1).join(", ")} and ${peers[peers.length - 1]}`;
  return `waiting ${duration(seconds)} for ${names}${peers.length < MAX_WAITS ? "" : " and possibly others"}`;
}

/* header of the page */

function evaluatedModel(seen) {
  if (about.is_evaluated && about.kind !== "replica") return "the final model";
  if (seen.model === "mean") return "the mean model";
  return sharesBatches() || numPeers() === 1 ? "the model" : `peer ${seen.peer}'s replica`;
}
const MAX_NARROW_VALUE = 10, MAX_NARROW_NAME = 32; /* characters */
function drawHeader() {
  const rows = rowsWithData(), online = rows.filter((row) => !isOld(row) && !isLost(row) && (current.end || !hasLeft(row)));
  const own = rows.find((row) => row.peer === about.peer);
  setText($("where"), `grapevine, ${about.run === "grapevine" ? "" : `run ${about.run}, `}page of peer ${about.peer}`);
  const how = !sharesBatches() ? `, ${about.algorithm}, topology ${about.topology}, ${CLOSING[about.closing] || about.closing}`
    : numPeers() > 1 ? " share each batch" : "";
  const hosts = new Set(rows.filter((row) => row.script).map((row) => row.script.host)), script = current.script;
  const peers = `${numPeers()} ${numPeers() === 1 ? "peer" : "peers"}`;
  setText($("title"), !isScript() ? `${peers}${how}, task ${about.task}`
    : `Your script: ${peers} on ${hosts.size > 3 ? `${hosts.size} hosts` : [...hosts].join(", ") || "this host"}`);
  document.title = `peer ${about.peer} – grapevine`;
  const rounds = (online.length ? online : rows).map((row) => row.round), low = Math.min(...rounds), high = Math.max(...rounds);
  const point = curve[curve.length - 1], seen = current.evaluated;
  const { epoch, best_round: bestRound } = current.progress;
  const steps = about.rounds || sharesBatches() || low === high ? whole(about.rounds || high) : `${whole(low)} – ${whole(high)}`;
  const working = own && isIdle(own) ? online.find((row) => row.part) : own; /* an idle peer measures no speedup */
  const gain = script ? script.gain : working?.gain, reason = script ? script.reason : current.gain_reason;
  const running = isStale() ? [[`state of peer ${about.peer}`, "unknown"], ["peers online", "unknown"]] : [
    [`state of peer ${about.peer}`, !own ? "starting" : isOld(own) ? "unknown" : stateOf(own) || own.state],
    ["peers online", `${online.length} of ${numPeers()}`],
    ["total samples/s", whole(online.reduce((sum, row) => sum + row.samples_per_second, 0))],
    ...(online.includes(own) && gain && numPeers() > 1 ? [["speedup", `${gain.toFixed(1)}x`]] : []),
  ];
  const facts = [
    ...(!current.best_text ? [] : [[`best ${about.monitor}, round\u00a0${whole(bestRound)}`, current.best_text]]),
    ...(epoch === undefined ? [] : [["epoch", `${epoch.toFixed(2)}${about.max_epochs ? `/${about.max_epochs}` : ""}`]]),
    ...(current.end ? [] : running),
    ["training time", own ? duration(secondsBefore() + own.seconds) : "–"],
    [sharesBatches() ? "steps" : "round", rounds.length ? steps : "–"],
    ...("train_loss" in about ? [["training loss", loss(about.train_loss)]]
      : point || !isScript() ? [[sharesBatches() ? "training loss" : "loss, mean of the peers", point ? loss(point[1]) : "–"]] : []),
    ...current.evaluation_texts.map(([name, text]) => [`test ${name}`, text]),
    ...(seen ? [[`validation of ${evaluatedModel(seen)}`, `${isScript() ? "step" : "round"} ${whole(seen.round)}`]] : []),
  ];
  const list = $("facts");
  if (list.children.length !== facts.length || facts.some(([name], i) => list.children[i].firstChild.textContent !== name)) {
    list.replaceChildren(...facts.map(([name]) => element("div", {}, element("dt", {}, name), element("dd"))));
  }
  facts.forEach(([name, value], i) => {
    setText(list.children[i].lastChild, value);
    if (value.length > MAX_NARROW_VALUE || name.length > MAX_NARROW_NAME) list.children[i].className = "wide"; /* for good, or the list would jump */
  });
  $("reason").hidden = !reason || Boolean(current.end) || isStale();
  setText($("reason"), `The speedup is limited because ${reason}.`);
}

function drawProgress() {
  const script = current.script?.counter ? current.script : null, has = Number.isFinite;
  const { progress, seconds_left: left, patience_left: patience, patience_seconds: seconds } = script || current.progress;
  const text = [
    has(progress) && `${percent(Math.floor(100 * progress) / 100)}${script ? ` (${script.counter})` : ""}`,
    has(left) && `${about.may_end_early ? "at most " : ""}${duration(Math.ceil(left))} left`,
    has(patience) && `early stopping in ${patience} ${about.patience_unit}${patience === 1 ? "" : "s"}`
      + `${has(seconds) ? ` (${duration(seconds)})` : ""} unless the ${about.monitor} improves`,
  ].filter(Boolean).join(", ");
  $("progress").hidden = !text || Boolean(current.end) || isStale();
  $("progress").querySelector(".bar").hidden = !has(progress);
  $("progress").querySelector("i").style.width = `${100 * (progress || 0)}%`;
  setText($("done"), text);
}

function drawTimes() {
  const rows = current.peers.filter((row) => Object.values(row.script?.time_parts || {}).some(Boolean));
  $("times").hidden = !rows.length;
  $("time-parts").replaceChildren(...rows.map((row) => {
    const seconds = row.script.time_parts, total = Object.values(seconds).reduce((sum, each) => sum + each);
    const parts = Object.keys(TIME_PARTS).filter((part) => seconds[part] >= total / 1000);
    const bar = element("div", { class: "bar", "aria-hidden": "true" }, ...parts.map((part) => element("i", { "data-part": part })));
    parts.forEach((part, p) => { bar.children[p].style.width = `${100 * seconds[part] / total}%`; });
    const keys = parts.map((part) => element("li", {}, element("i", { class: "swatch", "data-part": part }), `${TIME_PARTS[part]} ${duration(seconds[part])}`));
    return element("div", {}, `Peer ${row.peer}: ${duration(total)}`, bar, element("ul", { class: "legend" }, ...keys));
  }));
}

/* the end of the training */

const ENDS = { finished: "Finished", stopped: "Stopped", failed: "Failed" };
function drawEnd() {
  const end = current.end, box = $("end");
  box.hidden = !end;
  if (!end) return;
  const own = ownRow();
  const files = [[about.kind === "replica" ? "The replica" : "The model", about.model], ["The best model", about.best_model]];
  const model = files.filter(([, path]) => path).map(([name, path]) => ` ${name} is in ${path}.`).join("");
  setText(box, `${ENDS[end.how]}${own && own.age !== null ? ` after ${duration(secondsBefore() + own.seconds)}` : ""}: ${end.reason}.${model}`);
  set(box, { class: end.how });
}

/* warnings */

const isAlone = (row) => row.age !== null && !isOld(row) && !isLost(row) && row.state === "training"
  && (row.script ? PROBLEMS.includes(row.script.state) : row.rounds_alone >= ALONE_ROUNDS);
function warningOf(row) {
  const name = `Peer ${row.peer}${row.script ? ` on ${row.script.host}` : ""}`;
  if (row.script?.problem) return `${name} ${row.script.problem}.`;
  if (row.script && !sharesBatches()) return `${name} lost its connection to all other peers.`;
  if (sharesBatches()) return `${name} trains alone: it lost its connection to all other peers.`;
  return `${name} trains alone: all its model exchanges in the last ${whole(row.rounds_alone)} rounds were dropped. The log of peer ${row.peer} has the reasons.`;
}
const MAX_NAMED_LINKS = 8;
function linkWarnings() {
  const live = new Set(current.peers.filter((row) => !isOld(row) && !hasLeft(row)).map((row) => row.peer));
  const names = current.routes.filter(({ route, peers }) => route === "missing" && peers.every((peer) => live.has(peer))).map(({ peers }) => peers.join(" and "));
  if (current.end || !names.length) return [];
  const more = names.length > MAX_NAMED_LINKS ? `, and ${names.length - MAX_NAMED_LINKS} more` : "";
  return [`Missing ${names.length > 1 ? "links" : "link"} between peers ${names.slice(0, MAX_NAMED_LINKS).join(", ")}${more}. Check the firewalls.`];
}
function lostWarnings(missing) {
  const lost = current.peers.filter((row) => isLost(row) && !hasLeft(row) && !missing.some(({ peer }) => peer === row.peer));
  return lost.length ? [`${peersAre(lost)} lost.`] : [];
}
/* The signs of a slow peer (report/event_log.py): what such a peer is, and the details if it is the only one. */
const SLOW = {
  stalled: ["stalled", (row) => `it does not finish ${sharesBatches() ? "step" : "round"} ${whole(row.round)}`],
  awaited: ["slow", () => "the others wait for it"],
  straggler: ["slow", (row) => `it completes ${percent(row.finished_fraction)} of its batches`],
  throughput: ["slow", (row) => `it computes ${whole(row.samples_per_second)} samples/s, and the fastest peer ${whole(Math.max(...rowsWithData().filter((each) => !isOld(each)).map((each) => each.samples_per_second)))}`],
};
const slownessOf = (row) => current.end || isOld(row) || stateOf(row) ? undefined : SLOW[row.slow]?.[0];
function slowWarnings() {
  const idle = current.end ? [] : current.peers.filter((row) => !isOld(row) && !isLost(row) && !hasLeft(row) && isIdle(row));
  const silent = current.end ? [] : current.peers.filter((row) => row.state === "training" && isOld(row) && !isLost(row) && !hasLeft(row));
  const groups = Map.groupBy(current.peers.filter(slownessOf), slownessOf);
  return [
    ...(silent.length ? [`${peersAre(silent)} silent: no update for ${duration(Math.min(...silent.map(ageOf)))}.`] : []),
    ...[...groups].map(([what, rows]) => `${peersAre(rows)} ${what}${rows.length > 1 ? "" : `: ${SLOW[rows[0].slow][1](rows[0])}`}.`),
    ...(idle.length ? [`${peersAre(idle)} idle, because steps are faster without ${idle.length > 1 ? "them" : "it"}.`] : []),
  ];
}
function drawLines(box, texts) {
  box.hidden = !texts.length;
  if (box.children.length !== texts.length) box.replaceChildren(...texts.map(() => element("p")));
  texts.forEach((text, i) => setText(box.children[i], text));
}
function drawWarnings() {
  const script = ownRow()?.script || current.script;
  const problems = [...current.findings, ...script?.missing || []].map(({ text }) => `${text[0].toUpperCase()}${text.slice(1)}.`);
  const unhealthy = current.peers.flatMap((row) => Object.values(problemsOf(row)).map((text) => `Peer ${row.peer}: ${text}.`));
  drawLines($("warnings"), [...lostWarnings(script?.missing || []), ...problems, ...unhealthy, ...linkWarnings(), ...current.peers.filter(isAlone).map(warningOf)]);
  drawLines($("slow"), isStale() ? [] : slowWarnings());
  document.body.classList.toggle("has-faults", faults().length > 0);
}

/* the pages of other peers, after this one has gone */

const MAX_PROBES = 8, MAX_PAGE_LINKS = 3, PROBE_MS = 3000;
const isLoopback = (host) => /^(127\.[\d.]+|\[::1\]|(.+\.)?localhost)$/.test(host);
let pageLinks = null; /* the other pages to which this one leads; null before the first probes have ended */
/* The peers that were training at the last update. */
const survivors = () => current.end?.how === "finished" ? []
  : current.peers.filter((row) => row.peer !== about.peer && row.membership === "alive" && row.state === "training");
/* Return the address of a peer's page for this browser, or null if it would lead to another host. */
function addressOf({ page }) {
  const url = page && !page.only_on && URL.parse(page.url);
  if (!url) return null;
  if (url.hostname === URL.parse(ownRow()?.page?.url)?.hostname) url.hostname = location.hostname; /* this name has the cookie */
  return isLoopback(url.hostname) && !isLoopback(location.hostname) ? null : url;
}
/* Any member can name any address. So the browser contacts only other ports of this host by itself, and shows the other addresses in full. */
const isOtherPort = (url) => url.hostname === location.hostname && url.pathname === "/";
/* Only the browser can tell which ports it reaches, as through an SSH tunnel. The probe needs no token, and sends none. */
async function probePages() {
  if (!current || isLive()) { pageLinks = null; return; }
  const pages = survivors().map((row) => ({ peer: row.peer, url: addressOf(row) })).filter(({ url }) => url);
  const probed = pages.filter(({ url }) => isOtherPort(url)).slice(0, MAX_PROBES);
  const results = await Promise.allSettled(probed.map(({ url }) =>
    fetch(new URL("healthz", url), { mode: "no-cors", credentials: "omit", signal: AbortSignal.timeout(PROBE_MS) })));
  const answering = probed.filter((_, i) => results[i].status === "fulfilled");
  pageLinks = [...answering, ...pages.filter(({ url }) => !isOtherPort(url))].slice(0, MAX_PAGE_LINKS);
  drawOffline();
}
function otherPages() {
  if (pageLinks?.length) {
    const links = pageLinks.flatMap(({ peer, url }, i) =>
      [i ? ", " : "", element("a", { href: url, rel: "noreferrer" }, `peer ${peer}`), isOtherPort(url) ? "" : ` (${url})`]);
    const mayNeedToken = pageLinks.some(({ url }) => url.hostname !== location.hostname);
    return ["Follow the run on the page of ", ...links, mayNeedToken ? ". A page on another host asks for its read token." : "."];
  }
  const other = pageLinks && survivors().find((row) => row.page);
  if (!other) return [];
  const where = other.page.only_on ? `, which opens only on its host ${other.page.only_on}` : "";
  return [`This browser reaches no other page of the run. That of peer ${other.peer} was ${other.page.url}${where}.`];
}
function drawOffline() {
  const parts = isLive() ? [] : otherPages(), line = element("p", {}, ...parts), shown = $("other-pages");
  $("offline").hidden = !isStale() && !(parts.length && pageLinks.length);
  document.body.classList.toggle("is-stale", isStale());
  const at = new Date(Date.now() - performance.now() + receivedAt).toTimeString().slice(0, 8);
  setText($("silence"), isStale() ? `Peer ${about.peer} does not answer. This page shows its last update, from ${at}.` : "");
  if (shown.textContent !== line.textContent) shown.replaceChildren(...line.childNodes);
}

/* topology */

const CENTER = 200, RADIUS = 170, MAX_LABELLED_EDGES = 12, LINE_HEIGHT = 13;
function position(index, count) {
  const angle = 2 * Math.PI * index / count - Math.PI / 2;
  return count === 1 ? [CENTER, CENTER] : [CENTER + RADIUS * Math.cos(angle), CENTER + RADIUS * Math.sin(angle)];
}
function drawTopology() {
  const svg = $("topology"), rows = current.peers, size = Math.max(1.6, Math.min(19, 0.33 * 2 * Math.PI * RADIUS / rows.length));
  const at = new Map(rows.map((row, i) => [row.peer, position(i, rows.length)]));
  const graph = JSON.stringify([rows.map((row) => row.peer), current.edges]);
  if (graph !== drawnGraph) {
    drawnGraph = graph;
    const peers = rows.map((row) => {
      const [x, y] = at.get(row.peer);
      const ring = { cx: x, cy: y, r: size };
      const label = element("text", { x, y }, String(row.peer));
      label.style.fontSize = `${Math.min(14, 1.05 * size)}px`;
      return element("g", { id: `node-${row.peer}`, class: "peer" },
        element("title"), element("circle", { class: "body", ...ring }), element("circle", { class: "track", ...ring }),
        element("circle", { class: "done", ...ring, pathLength: 1, transform: `rotate(-90 ${x} ${y})` }), ...(size >= 6 ? [label] : []));
    });
    const edges = current.edges.map(([i, j]) => {
      const [a, b] = [at.get(i), at.get(j)];
      return element("line", { id: `edge-${i}-${j}`, class: "edge", x1: a[0], y1: a[1], x2: b[0], y2: b[1] }, element("title"));
    });
    svg.replaceChildren(element("g", { class: rows.length > 40 ? "many" : null }, ...edges), element("g", { id: "edge-labels" }), element("g", { id: "waits" }),
      element("g", { "stroke-width": Math.min(5, 0.32 * size + 0.4) }, ...peers));
  }
  const byPeer = new Map(rows.map((row) => [row.peer, row]));
  const routes = new Map(current.routes.map((link) => [link.peers.join(), link])), labels = [];
  let lost = 0;
  for (const [i, j] of current.edges) {
    const ends = [byPeer.get(i), byPeer.get(j)];
    const gone = !current.end && ends.some(hasLeft) || ends.some((row) => row.membership === "absent");
    const isReported = !current.end && ends.some((row, e) => row.age !== null && !isOld(row) && row.broken_links.includes([j, i][e]));
    const link = routes.get(`${i},${j}`);
    const broken = !gone && (isReported || link?.route === "missing" || ends.some(isLost));
    lost += broken;
    const isUnknown = gone || (link ? link.route === "connecting" : !current.end), edge = $(`edge-${i}-${j}`);
    const time = broken || gone || !link || link.round_trip === null ? "" : roundTrip(link.round_trip);
    const mixes = !broken && !gone && hasExchanged(link), late = mixes && isLate(link);
    const exchanges = mixes ? `, exchange rate ${exchangeRate(link)}, ${lateness(link)}` : "";
    set(edge, { class: `edge${broken ? " lost" : isUnknown ? " unknown" : link?.route === "forwarded" ? " forwarded" : ""}${late ? " late" : ""}` });
    setText(edge.firstChild, `peers ${i} and ${j}: ${broken ? "missing" : link && !gone ? routeOf(link) : "no data"}${time && `, round trip ${time}`}${exchanges}`);
    const along = 2 * Math.abs(rows.indexOf(ends[0]) - rows.indexOf(ends[1])) === rows.length && rows.length > 2 ? 0.35 : 0.5; /* diameters cross in the middle */
    const [x, y] = [0, 1].map((axis) => (1 - along) * at.get(i)[axis] + along * at.get(j)[axis]);
    const lines = current.edges.length > MAX_LABELLED_EDGES ? [] : [time, mixes && exchangeRate(link), late && lateness(link)].filter(Boolean);
    labels.push(...lines.map((line, n) => element("text", { x, y: y + LINE_HEIGHT * (n - (lines.length - 1) / 2) }, line)));
  }
  $("edge-labels").replaceChildren(...labels);
  rows.forEach((row) => drawPeer(row));
  drawWaits(rows, at, size);
  const lostPeers = rows.filter((row) => isLost(row) || hasLeft(row)).length, waiting = rows.filter(waitOf).length;
  set(svg, { "aria-label": `${numPeers()} peers, ${current.edges.length} connections, ${lost} of them lost, ${lostPeers} peers lost or left, ${waiting} peers waiting` });
}
function drawPeer(row) {
  const node = $(`node-${row.peer}`), known = row.age !== null;
  const kind = ["peer", row.peer === about.peer && "self", isFaulty(row) && "faulty", isLost(row) && "lost", hasLeft(row) && !current.end && "left", isOld(row) && !isLost(row) && "old"];
  set(node, { class: kind.filter(Boolean).join(" ") });
  set(node.querySelector(".done"), { "stroke-dasharray": `${known ? ringOf(row) : 0} 1` });
  setText(node.firstChild, known
    ? `peer ${row.peer}: ${[stateOf(row) || row.state, ...columns().filter(([name]) => name !== "last update").map(([name, text]) => `${name} ${text(row)}`)].join(", ")}`
    : `peer ${row.peer}: no data yet`);
}
/* The ring around a peer shows its shard size, or the fraction of its own batches that it completed. */
const ringOf = (row) => sharesBatches() ? partOf(row) || 0 : hasCommonRounds() ? row.finished_fraction : 1;
const MAX_LABELS = 12;
function drawWaits(rows, at, size) {
  const arrows = [], many = rows.length > 40, now = rows.reduce((sum, row) => sum + (waitOf(row)?.peers.length || 0), 0);
  for (const row of rows) {
    if (row.age === null || isOld(row) || isLost(row) || current.end) continue;
    const open = waitOf(row), shares = new Map(row.waited_for);
    for (const other of new Set([...shares.keys(), ...(open ? open.peers : [])])) {
      const waits = open !== null && open.peers.includes(other), share = shares.get(other) || 0;
      if (other === row.peer || !at.has(other) || !waits && share < 0.02) continue;
      const label = waits ? duration(open.seconds) : "";
      const title = waits ? `peer ${row.peer}: waiting ${label} for peer ${other}` : `peer ${row.peer} waited for peer ${other} during ${percent(share)} of the time`;
      arrows.push(arrow(at.get(row.peer), at.get(other), size, many ? 0.6 : 1, waits ? Math.max(share, 0.25) : share, title, waits, now <= MAX_LABELS ? label : ""));
    }
  }
  $("waits").replaceChildren(...arrows);
}
/* Return an arrow from a peer to the one for which it waits. It is curved, so that two arrows in opposite directions are both visible.
   share: the share of time spent waiting, which sets the thickness. waits: whether the peer waits now. */
function arrow([x1, y1], [x2, y2], size, thin, share, title, waits, label) {
  const length = Math.hypot(x2 - x1, y2 - y1), ux = (x2 - x1) / length, uy = (y2 - y1) / length, gap = 1.2 * size + 2;
  const bend = 0.16 * length, mx = (x1 + x2) / 2 - bend * uy, my = (y1 + y2) / 2 + bend * ux;
  const tip = [x2 - gap * (x2 - mx) / Math.hypot(x2 - mx, y2 - my), y2 - gap * (y2 - my) / Math.hypot(x2 - mx, y2 - my)];
  const dx = tip[0] - mx, dy = tip[1] - my, d = Math.hypot(dx, dy), vx = dx / d, vy = dy / d, width = thin * (1 + 6 * share), head = thin * (5 + 7 * share);
  const foot = [x1 + gap * (mx - x1) / Math.hypot(mx - x1, my - y1), y1 + gap * (my - y1) / Math.hypot(mx - x1, my - y1)];
  const neck = [tip[0] - head * vx, tip[1] - head * vy];
  const n = (value) => value.toFixed(1);
  const middle = [(foot[0] + 2 * mx + neck[0]) / 4, (foot[1] + 2 * my + neck[1]) / 4];
  return element("g", { class: waits ? "waits now" : "waits" },
    element("title", {}, title),
    element("path", { class: "wait", "stroke-width": n(width), d: `M${n(foot[0])} ${n(foot[1])}Q${n(mx)} ${n(my)} ${n(neck[0])} ${n(neck[1])}` }),
    element("path", { class: "head", d: `M${n(tip[0])} ${n(tip[1])}L${n(neck[0] - head * vy * 0.6)} ${n(neck[1] + head * vx * 0.6)}L${n(neck[0] + head * vy * 0.6)} ${n(neck[1] - head * vx * 0.6)}Z` }),
    ...(label ? [element("text", { x: n(middle[0]), y: n(middle[1]) }, label)] : []));
}

/* loss curve */

function ticks(low, high, count) {
  const step = 10 ** Math.floor(Math.log10((high - low) / count)), factor = [1, 2, 5, 10].find((f) => (high - low) / (step * f) <= count);
  const found = [];
  for (let value = Math.ceil(low / (step * factor)) * step * factor; value <= high * (1 + 1e-9); value += step * factor) found.push(value);
  return found;
}
function lossTicks(low, high, logarithmic) {
  if (!logarithmic) return ticks(low, high, 5);
  const found = [];
  for (let power = Math.floor(Math.log10(low)); power <= Math.ceil(Math.log10(high)); power++) {
    for (const factor of high / low > 300 ? [1] : [1, 2, 5]) {
      const value = factor * 10 ** power;
      if (value >= low * 0.999 && value <= high * 1.001) found.push(value);
    }
  }
  return found;
}
function drawLoss() {
  const svg = $("loss"), points = curve.filter((point) => point[1] !== null);
  const width = Math.max(300, Math.min(640, svg.clientWidth || 600)), height = Math.round(0.2 * width + 210); /* in pixels, so that the text keeps its size */
  const plot = { left: 52, right: width - 22, top: 10, bottom: height - 30 };
  set(svg, { viewBox: `0 0 ${width} ${height}` });
  $("resumed").hidden = !current.resumed;
  setText($("resumed"), `The curves begin where peer ${about.peer} resumed: in ${current.resumed}.`);
  if (points.length < 2 && !testCurve.length) {
    svg.replaceChildren(element("text", { class: "axis", x: width / 2, y: height / 2, "text-anchor": "middle" }, `The curve starts after the first ${sharesBatches() ? "steps" : "rounds"}.`));
    return;
  }
  const values = [...points, ...testCurve].flatMap((point) => point.slice(1, sharesBatches() ? 2 : undefined)).filter((value) => value !== null);
  let low = Math.min(...values), high = Math.max(...values);
  const logarithmic = low > 0 && high / low > 4;
  if (!logarithmic) [low, high] = [low - 0.05 * (high - low || 1), high + 0.05 * (high - low || 1)];
  const times = [...points, ...testCurve].map(([seconds]) => seconds), first = current.resumed ? 0 : Math.min(...times), last = Math.max(...times, first + 1);
  const scale = logarithmic ? Math.log : (value) => value;
  const x = (seconds) => (plot.left + (plot.right - plot.left) * (seconds - first) / (last - first)).toFixed(1);
  const y = (value) => (plot.bottom - (plot.bottom - plot.top) * (scale(value) - scale(low)) / (scale(high) - scale(low))).toFixed(1);
  const line = (index) => points.filter((point) => point[index] !== null).map((point) => `${x(point[0])} ${y(point[index])}`).join("L");
  const path = (points) => points && `M${points}`; /* a peer has no loss before its first round */
  const parts = [];
  for (const value of lossTicks(low, high, logarithmic)) {
    parts.push(element("line", { class: "rule", x1: plot.left, x2: plot.right, y1: y(value), y2: y(value) }));
    parts.push(element("text", { class: "axis", x: plot.left - 8, y: +y(value) + 4, "text-anchor": "end" }, String(+value.toPrecision(3))));
  }
  const before = secondsBefore(), [unit, length] = last - first > 18000 ? ["h", 3600] : last - first > 300 ? ["min", 60] : ["s", 1];
  for (const time of ticks((before + first) / length, (before + last) / length, width < 450 ? 4 : 6)) {
    parts.push(element("text", { class: "axis", x: x(time * length - before), y: plot.bottom + 20, "text-anchor": "middle" }, `${+time.toPrecision(7)} ${unit}`));
  }
  if (current.resumed) {
    parts.push(element("line", { class: "resume", x1: x(0), x2: x(0), y1: plot.top, y2: plot.bottom }));
    parts.push(element("text", { class: "axis", x: +x(0) + 6, y: plot.bottom - 6 }, "resumed"));
  }
  const minimum = line(2), maximum = points.slice().reverse().map((point) => `${x(point[0])} ${y(point[3])}`).join("L");
  if (points.length) parts.push(element("path", { class: "band", d: `M${minimum}L${maximum}Z` }));
  if (!sharesBatches()) parts.push(element("path", { class: "own", d: path(line(4)) }));
  parts.push(element("path", { class: "mean", d: path(line(1)) }));
  if (testCurve.length) {
    const [seconds, value] = testCurve[testCurve.length - 1];
    parts.push(element("path", { class: "test", d: path(testCurve.map((point) => `${x(point[0])} ${y(point[1])}`).join("L")) }));
    parts.push(element("circle", { class: "test", cx: x(seconds), cy: y(value), r: 2 }));
  }
  svg.replaceChildren(...parts);
  setText($("h-loss"), !testCurve.length ? "Training loss" : points.length ? "Training and test loss" : "Test loss");
  const [kind, drawn] = points.length ? ["Training", points] : ["Test", testCurve];
  set(svg, { "aria-label": `${kind} loss over time, now ${loss(drawn[drawn.length - 1][1])} after ${duration(before + last)}` });
  setText($("own-name"), `peer ${about.peer}`);
}

/* peers */

const PARTS = ["computing", "waiting", "exchanging", "mixing"];
/* Return the columns that mean something with the algorithm of this run: the name of each one, and a function for the text of a peer. */
function columns() {
  return [
    isScript() && ["host", (row) => row.script?.host || "–"],
    isScript() && ["device", (row) => row.script?.device || "–"],
    current.peers.some((row) => row.script?.ranks) && ["ranks", (row) => row.script?.ranks || "–"],
    [sharesBatches() ? "step" : "round", (row) => whole(row.round)],
    !sharesBatches() && ["loss", (row) => loss(row.recent_loss)],
    ["samples/s", (row) => whole(row.samples_per_second)],
    sharesBatches() && ["shard size", (row) => partOf(row) === null ? "–" : percent(partOf(row))],
    isScript() && ["samples redone by others", (row) => whole(current.computed_again[row.peer] || 0)],
    hasCommonRounds() && ["batch completed", (row) => percent(row.finished_fraction)],
    !sharesBatches() && ["staleness (updates)", (row) => whole(row.max_staleness)],
    hasCommonRounds() && ["rounds closed by", closedBy],
    ...FURTHER.map((name) => [name.replaceAll("_", " "), (row) => Number.isInteger(row[name]) ? whole(row[name]) : loss(row[name])]),
    !current.end && ["last update", (row) => ageOf(row) <= about.old_after ? "now" : `${duration(ageOf(row))} ago`],
  ].filter(Boolean);
}
function makeRow(row) {
  const bar = element("div", { class: "bar", role: "img" }, ...PARTS.map((part) => element("i", { class: part })));
  return element("tr", { id: `peer-${row.peer}` }, element("th", { scope: "row" }, String(row.peer), element("small")),
    element("td", {}, bar, element("small", { class: "now" })), ...columns().map(([name]) => element("td", { "data-label": name })));
}
function closedBy(row) {
  return row.closed_by.slice(0, 2).map(([peer, share]) => `${peer === row.peer ? "itself" : peer} (${percent(share)})`).join(", ") || "–";
}
/* Return which part of its time a peer spent with each of PARTS. It publishes these shares for its finished rounds. While it waits in its
   current round, they add up to less than 1, and the rest counts as waiting. */
function sharesOf(row, wait) {
  if (row.script) return partOf(row) === null ? [0, 0, 0, 0] : [row.computing, 0, row.exchanging + row.mixing, 0];
  const shares = PARTS.map((part) => row.age === null || isIdle(row) && !isLost(row) ? 0 : row[part]);
  if (wait) shares[PARTS.indexOf("waiting")] += Math.max(0, 1 - shares.reduce((sum, share) => sum + share, 0));
  return shares;
}
function noteOf(row) {
  const behind = Math.max(...rowsWithData().map((other) => other.round)) - row.round;
  if (row.script?.state === "fast_forwarding") return `${whole(behind)} ${behind === 1 ? "step" : "steps"} behind`;
  return isIdle(row) ? "steps are faster without this peer" : "";
}
function drawPeers() {
  const body = $("peers"), rows = current.peers, shown = columns(), names = ["peer", "time", ...shown.map(([name]) => name)];
  if ([...$("columns").children].map((cell) => cell.textContent).join() !== names.join()) {
    $("columns").replaceChildren(...names.map((name) => element("th", { scope: "col" }, name)));
    body.replaceChildren();
  }
  if (body.children.length !== rows.length || rows.some((row, i) => body.children[i].id !== `peer-${row.peer}`)) {
    body.replaceChildren(...rows.map(makeRow));
  }
  rows.forEach((row, i) => {
    const line = body.children[i], cells = line.children, known = row.age !== null;
    set(line, { class: isOld(row) || isLost(row) || hasLeft(row) && !current.end ? "old" : null });
    const tag = cells[0].lastChild;
    setText(tag, [stateOf(row), slownessOf(row), isAlone(row) && !row.script && "trains alone", row.peer === about.peer && "serves this page"].filter(Boolean).join(", "));
    set(tag, { class: isFaulty(row) || isAlone(row) || problemsOf(row).trainer_hung || isLost(row) && !hasLeft(row) ? "bad" : slownessOf(row) ? "slow" : null });
    const bar = cells[1].firstChild, wait = waitOf(row), shares = sharesOf(row, wait);
    PARTS.forEach((part, p) => { bar.children[p].style.width = `${100 * shares[p]}%`; });
    set(bar, { "aria-label": known ? PARTS.map((part, p) => `${part} ${percent(shares[p])}`).slice(0, row.script ? 1 : undefined).join(", ") : "unknown" });
    set(bar, { title: bar.getAttribute("aria-label") });
    setText(cells[1].lastChild, wait ? waitText(wait) : known && !isLost(row) ? noteOf(row) : "");
    shown.forEach(([, text], t) => setText(cells[t + 2], known ? text(row) : "–"));
  });
  const hidden = numPeers() - rows.length;
  $("hidden").hidden = hidden <= 0;
  setText($("hidden"), `${hidden} more peers are not shown`);
}

/* Hide what means nothing with the algorithm of this run. */
function choosePanels() {
  const shared = sharesBatches(), relay = about.algorithm === "relay";
  const kind = { shared, relay, rounds: hasCommonRounds(), waits: !shared && !relay, script: isScript(), lossless: isScript() && !curve.length && !testCurve.length,
    replicas: !shared, tested: testCurve.length > 0, exchanges: [...current.links, ...current.routes].some(hasExchanged) };
  document.querySelector(".peers").classList.toggle("scripts", isScript());
  if (isScript()) setText($("exchanging"), "communication and waiting for peers");
  for (const node of document.querySelectorAll("[data-only], [data-not]")) {
    node.hidden = Boolean(node.dataset.only && !kind[node.dataset.only] || node.dataset.not && kind[node.dataset.not]);
  }
}

/* connections of the peer that serves this page */

const LINK_LABELS = ["round-trip time", "sent", "received", "link"], EXCHANGE_LABELS = ["exchange rate", "staleness (rounds)"];
/* A peer sends in bursts, so a rate needs at least MIN_RATE_SECONDS. It is the mean of about RATE_SECONDS. */
const MIN_RATE_SECONDS = 2, RATE_SECONDS = 5;
let recent = [], rates = new Map(); /* the last states of this connection, and the bytes per second by neighbour */
function measureLinks() {
  recent = [...recent.filter((state) => state.at < current.at), current];
  while (recent.length > 2 && current.at - recent[1].at >= RATE_SECONDS) recent.shift();
  const seconds = current.at - recent[0].at, old = new Map(recent[0].links.map((link) => [link.peer, link]));
  const rate = (bytes) => seconds >= MIN_RATE_SECONDS && bytes >= 0 ? bytes / seconds : null;
  rates = new Map(current.links.filter((link) => old.has(link.peer)).map((link) =>
    [link.peer, ["sent", "received"].map((way) => rate(link[way] - old.get(link.peer)[way]))]));
}
function amount(bytes) {
  const power = bytes < 1000 ? 0 : Math.min(4, Math.floor(Math.log10(bytes) / 3)), value = bytes / 1000 ** power;
  return `${power && value < 10 ? value.toFixed(1) : Math.round(value)} ${["B", "kB", "MB", "GB", "TB"][power]}`;
}
function drawLinks() {
  const body = $("links"), links = current.links;
  setText($("h-links"), `Connections of peer ${about.peer}`);
  if (body.children.length !== links.length || links.some((link, i) => body.children[i].firstChild.textContent !== String(link.peer))) {
    body.replaceChildren(...links.map((link) => element("tr", {}, element("th", { scope: "row" }, String(link.peer)),
      ...LINK_LABELS.map((label) => element("td", { "data-label": label })),
      ...EXCHANGE_LABELS.map((label) => element("td", { "data-label": label, "data-only": "exchanges" })),
      element("td", { "data-label": "undelivered messages", "data-only": "relay" }))));
  }
  links.forEach((link, i) => {
    const rate = (rates.get(link.peer) || [null, null]).map((bytes) => bytes === null ? "–" : `${amount(bytes)}/s`);
    const isGone = current.peers.some((row) => row.peer === link.peer && isLost(row));
    const delay = roundTrip(isGone ? null : link.round_trip);
    const exchanges = !isGone && hasExchanged(link) ? [exchangeRate(link), staleness(link)] : ["–", "–"];
    [delay, ...rate, routeOf(link), ...exchanges, whole(link.behind)].forEach((text, t) => setText(body.children[i].children[t + 1], text));
  });
}

/* reasons and events */

function drawReasons() {
  const counts = Object.entries(current.reasons).sort((a, b) => b[1] - a[1]), total = counts.reduce((sum, [, count]) => sum + count, 0);
  if (!total) return;
  $("reasons").replaceChildren(...counts.map(([reason, count]) => {
    const part = element("i");
    part.style.width = `${100 * count / total}%`;
    return element("li", {}, element("span", {}, REASONS[reason] || reason),
      element("span", { class: "count" }, `${whole(count)} rounds, ${percent(count / total)}`), element("span", { class: "bar" }, part));
  }));
}
function drawEvents() {
  const shown = [...events.values()].sort((a, b) => b.number - a.number).slice(0, MAX_EVENTS);
  events = new Map(shown.map((event) => [event.id, event]));
  if (!shown.length) return;
  const list = $("events");
  if (list.firstElementChild && list.firstElementChild.dataset.number === String(shown[0].number)) return;
  list.replaceChildren(...shown.map((event) => {
    const moment = new Date(1000 * event.at);
    return element("li", { class: event.kind, "data-number": event.number },
      element("time", { datetime: moment.toISOString() }, moment.toTimeString().slice(0, 8)),
      element("span", { class: "kind" }, EVENT_KINDS[event.kind] || event.kind),
      element("span", {}, event.text + (event.times > 1 ? ` (${event.times} times)` : "")));
  }));
}

/* connection to the peer */

function draw() {
  if (!current || !about) return;
  drawHeader(); drawProgress(); drawEnd(); drawOffline(); drawWarnings(); drawTopology(); drawLoss(); drawPeers(); drawTimes(); drawLinks(); drawReasons(); drawEvents(); choosePanels();
}
function receive(data) {
  if (data.about) { about = data.about; events = new Map(); curve = data.curve; testCurve = []; recent = []; }
  if (!about) return;
  current = data;
  receivedAt = performance.now();
  measureLinks();
  const last = curve[curve.length - 1];
  if (data.point && (!last || data.point[0] > last[0])) curve.push(data.point);
  if (curve.length > MAX_POINTS) curve = curve.filter((_, i) => i % 2 === 0 || i === curve.length - 1);
  const [since] = data.test_curve[0] || [Infinity]; /* the last point may have been replaced */
  testCurve = [...testCurve.filter(([seconds]) => seconds < since), ...data.test_curve];
  if (testCurve.length > MAX_POINTS) testCurve = testCurve.filter((_, i) => i % 2 === 0 || i === testCurve.length - 1);
  for (const event of data.events) events.set(event.id, event);
  draw();
}
function showConnection(kind, text) { $("live").className = `live ${kind}`; setText($("live"), text); }
/* After the end of the training, a missing connection is no problem. */
function showOffline(text) {
  if (!current) restore();
  const end = current && current.end, wasLive = isLive();
  showConnection(end && end.how !== "failed" ? "over" : "off", end ? end.how : text);
  draw();
  if (wasLive || !pageLinks) probePages();
}

/* A reload after the peer has exited: worker.js serves a copy of the page, and this tab has stored the last state. */

const STORE = "grapevine";
let canReload = false;
async function prepareReload() {
  await Promise.all([navigator.serviceWorker.register("worker.js"), caches.open(STORE).then((cache) => cache.add("./"))]);
  canReload = true;
}
function store() {
  const at = Date.now() - performance.now() + receivedAt;
  if (current) sessionStorage.setItem(STORE, JSON.stringify({ at, state: { ...current, about, curve, point: null, test_curve: testCurve, events: [...events.values()] } }));
}
function restore() {
  const stored = JSON.parse(sessionStorage.getItem(STORE));
  if (!stored) return;
  receive(stored.state);
  receivedAt -= Date.now() - stored.at;
  canReload = Boolean(navigator.serviceWorker?.controller);
}
addEventListener("pagehide", store);
/* Browsers allow no service worker with plain HTTP to another host. There the browser asks before it discards a result. */
addEventListener("beforeunload", (event) => { if (current?.end && !canReload && !isLive() && !pageLinks?.length) event.preventDefault(); });

function connect() {
  const source = new EventSource("events");
  const onState = (event) => { showConnection("on", "live"); receive(JSON.parse(event.data)); };
  source.addEventListener("whole", onState);
  source.addEventListener("whole", () => prepareReload().catch(() => {}));
  source.addEventListener("update", onState);
  source.addEventListener("end", (event) => {
    source.close();
    receive(JSON.parse(event.data));
    showOffline("this peer has stopped");
    setTimeout(connect, RECONNECT_MS);
  });
  source.addEventListener("error", () => {
    if (source.readyState !== EventSource.CLOSED) { showOffline("no connection, trying again"); return; }
    showOffline("this peer has stopped, or refuses the connection; trying again");
    setTimeout(connect, RECONNECT_MS);
  });
}
/* A host that hangs or loses its power does not close the connection. Without updates, the data get older. */
setInterval(() => {
  const isSilent = about && performance.now() - receivedAt > Math.max(SILENT_MS, 1000 * about.old_after);
  if (isSilent && isLive()) showOffline("this peer does not answer");
  if ($("live").classList.contains("off")) draw();
}, 1000);
setInterval(probePages, RECONNECT_MS);
addEventListener("resize", draw);
connect();
