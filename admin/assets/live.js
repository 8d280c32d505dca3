// Refreshes the overview page. Other pages never update themselves, so a confirmation cannot change while it is read.
"use strict";

const live = document.getElementById("live");
const toggle = document.getElementById("auto-refresh");
const stale = document.getElementById("stale");
let isFrozen = false;

// Links with different targets count as different nodes, so that the focus never moves to another target.
const isSame = (a, b) =>
  a.nodeName === b.nodeName && a.id === b.id && a.getAttribute?.("href") === b.getAttribute?.("href");

// Updates only the nodes that differ, which preserves focus, selection and scroll position.
function patch(shown, fresh) {
  if (!isSame(shown, fresh)) return shown.replaceWith(fresh);
  if (shown.nodeType !== Node.ELEMENT_NODE) {
    if (shown.data !== fresh.data) shown.data = fresh.data;
    return;
  }
  if (shown.nodeName === "DETAILS") fresh.open = shown.open;
  for (const name of shown.getAttributeNames()) if (!fresh.hasAttribute(name)) shown.removeAttribute(name);
  for (const { name, value } of fresh.attributes) if (shown.getAttribute(name) !== value) shown.setAttribute(name, value);
  const [before, after] = [[...shown.childNodes], [...fresh.childNodes]];
  before.slice(after.length).forEach((node) => node.remove());
  after.forEach((node, index) => (index < before.length ? patch(before[index], node) : shown.append(node)));
}

// Fetches the overview and patches the page. Returns the reason for a failure, or an empty string.
async function refresh() {
  const query = new URLSearchParams(location.search);
  query.set("wait", "1");
  const response = await fetch(`overview?${query}`, { signal: AbortSignal.timeout(45000) });
  if (response.status === 401) return "your session has expired";
  if (response.status === 503) return "the store is unavailable";
  const fresh = new DOMParser().parseFromString(await response.text(), "text/html").getElementById("live");
  if (!fresh) return "the request was refused";
  if (isFrozen) return "";
  const focused = document.activeElement;
  patch(live, fresh);
  // If the focused link was replaced because its row moved, focus it again.
  if (focused && !focused.isConnected) {
    [...live.querySelectorAll("a")].find((link) => link.href === focused.href)?.focus({ preventScroll: true });
  }
  return "";
}

async function loop() {
  const startedAt = performance.now();
  if (!isFrozen && !document.hidden) {
    const failure = await refresh().catch(() => "the server is unreachable");
    const message = failure && `These numbers are out of date: ${failure}.`;
    if (stale.textContent !== message) stale.textContent = message;
    live.classList.toggle("old", failure !== "");
  }
  // A slow store is polled less often.
  setTimeout(loop, Math.min(1000 + performance.now() - startedAt, 5000));
}

if (live) {
  toggle.hidden = false;
  toggle.addEventListener("click", () => {
    isFrozen = !isFrozen;
    toggle.textContent = isFrozen ? "Turn on auto-refresh" : "Turn off auto-refresh";
  });
  loop();
}

// The check box that selects a whole page of dead letters is hidden without scripts.
const pickAll = document.getElementById("pick-all");
if (pickAll) {
  pickAll.closest("label").hidden = false;
  pickAll.addEventListener("change", () => {
    for (const box of pickAll.form.querySelectorAll("[name=pick]")) box.checked = pickAll.checked;
  });
}

// A payload is the response to a POST and is never cached, so returning to it would show a browser error. The history
// gets the page without the payload instead.
const hidePayload = document.getElementById("hide-payload");
if (hidePayload) {
  history.replaceState(null, "", hidePayload.href + location.hash);
  // A browser may also restore the page from its memory, and so show the payload without an audit entry.
  addEventListener("pageshow", (event) => {
    if (event.persisted) location.replace(hidePayload.href);
  });
}
