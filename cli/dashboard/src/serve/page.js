// Shows the latest state every few seconds, except while somebody reads or writes in it.
const interval = 5000;

const isInUse = (live) =>
  (live.contains(document.activeElement) && !document.activeElement.matches("summary")) || !getSelection().isCollapsed;

async function refresh() {
  const live = document.querySelector(".live");
  if (!live || isInUse(live) || document.hidden) return;
  const next = await load().catch(() => null);
  document.getElementById("stale").hidden = Boolean(next);
  if (next && !isInUse(live)) replace(live, next);
}

async function load() {
  const answer = await fetch(location.href, { signal: AbortSignal.timeout(4 * interval) });
  return new DOMParser().parseFromString(await answer.text(), "text/html").querySelector(".live");
}

// Keeps tables scrolled and findings unfolded.
function replace(live, next) {
  const positions = [...live.querySelectorAll(".scroll")].map((box) => ({ left: box.scrollLeft, top: box.scrollTop }));
  if (live.querySelector("details[open]")) next.querySelector("details")?.setAttribute("open", "");
  live.replaceWith(next);
  next.querySelectorAll(".scroll").forEach((box, index) => box.scrollTo(positions[index]));
}

const repeat = () => setTimeout(() => refresh().finally(repeat), interval);
repeat();

document.addEventListener("click", (event) => {
  const question = event.target.dataset.confirm;
  if (question && !confirm(question)) event.preventDefault();
});

// After a filter is edited, the cancel button would still apply the previous one.
document.addEventListener("input", () => {
  const button = document.querySelector("#previewed button");
  if (!button) return;
  button.disabled = true;
  button.textContent = "Preview again to cancel";
});

// A bulk cancel takes many requests. Going back to its page must not resume it.
const batch = document.getElementById("continue");
if (batch && performance.getEntriesByType("navigation")[0]?.type === "navigate") {
  batch.querySelector("button").hidden = true;
  const timer = setTimeout(() => batch.submit(), 500);
  batch.querySelector("a").addEventListener("click", () => clearTimeout(timer));
  addEventListener("pagehide", () => clearTimeout(timer));
}
