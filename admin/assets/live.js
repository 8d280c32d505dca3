// Keeps the overview fresh. No other page changes by itself, so no question is ever taken away.
"use strict";

const live = document.getElementById("live");
const pause = document.getElementById("pause");
const stale = document.getElementById("stale");
let isPaused = false;

// A link that leads elsewhere is another link: the focus must not slide to it.
const isSame = (a, b) =>
  a.nodeName === b.nodeName && a.id === b.id && a.getAttribute?.("href") === b.getAttribute?.("href");

// Changes only what differs, so that focus, selection and scrolling stay.
function patch(shown, fresh) {
  if (!isSame(shown, fresh)) return shown.replaceWith(fresh);
  if (shown.nodeType !== Node.ELEMENT_NODE) {
    if (shown.data !== fresh.data) shown.data = fresh.data;
    return;
  }
  for (const name of shown.getAttributeNames()) if (!fresh.hasAttribute(name)) shown.removeAttribute(name);
  for (const { name, value } of fresh.attributes) if (shown.getAttribute(name) !== value) shown.setAttribute(name, value);
  const [before, after] = [[...shown.childNodes], [...fresh.childNodes]];
  before.slice(after.length).forEach((node) => node.remove());
  after.forEach((node, at) => (at < before.length ? patch(before[at], node) : shown.append(node)));
}

// Answers why the numbers are old, or nothing.
async function refresh() {
  const response = await fetch("overview?wait=1", { signal: AbortSignal.timeout(45000) });
  if (response.status === 401) return "your log-in has ended";
  if (response.status === 503) return "the store does not answer";
  const fresh = new DOMParser().parseFromString(await response.text(), "text/html").getElementById("live");
  if (!fresh) return "the page is refused";
  if (isPaused) return "";
  const focused = document.activeElement;
  patch(live, fresh);
  // Its row has moved.
  if (focused && !focused.isConnected) {
    [...live.querySelectorAll("a")].find((link) => link.href === focused.href)?.focus({ preventScroll: true });
  }
  return "";
}

async function loop() {
  if (!isPaused && !document.hidden) {
    const trouble = await refresh().catch(() => "the server does not answer");
    const words = trouble && `These numbers are old: ${trouble}.`;
    if (stale.textContent !== words) stale.textContent = words;
    live.classList.toggle("old", trouble !== "");
  }
  setTimeout(loop, 1000);
}

if (live) {
  pause.hidden = false;
  pause.addEventListener("click", () => {
    isPaused = !isPaused;
    pause.textContent = isPaused ? "Resume updates" : "Pause updates";
  });
  loop();
}
