/* Refreshes the outbox dashboard while it is visible. Without this script, the page offers only a
   refresh link. Nothing is fetched while the page is hidden. */
"use strict";
(() => {
  // Figures are marked as out of date after this many milliseconds, whatever has kept them from refreshing.
  const STALE_AFTER = 15000;
  // A request is abandoned after this many milliseconds, so that the next one can start.
  const TIMEOUT = 30000;

  const start = (panel) => {
    const figures = panel.querySelector("[data-outbox-figures]");
    const stale = panel.querySelector(".outbox-stale");
    const interval = Number(panel.dataset.outboxSeconds) * 1000;
    let isBusy = false;
    let refreshedAt = Date.now();

    const isSeen = () => document.visibilityState === "visible";

    // After a refresh, the focused element is found again by its key, href, value or id.
    const keyOf = (element) => element.dataset.key || element.getAttribute("href") || element.value || element.id;

    // Do not replace the panel while the user has selected text in it or is pressing a button.
    const isInUse = () => {
      if (figures.querySelector(":active")) return true;
      const selection = document.getSelection();
      return Boolean(selection && !selection.isCollapsed && figures.contains(selection.anchorNode));
    };

    const replace = (html) => {
      const active = document.activeElement;
      const key = active && figures.contains(active) ? keyOf(active) : null;
      const opened = [...figures.querySelectorAll("details[open][id]")];
      const chosen = [...figures.querySelectorAll("input[id]:checked")];
      const scrolled = [...figures.querySelectorAll(".outbox-scrolled[id]")].map((each) => [each.id, each.scrollLeft]);
      figures.innerHTML = html; // the HTML comes from this server, which escapes every value
      opened.forEach(({ id }) => document.getElementById(id)?.setAttribute("open", ""));
      chosen.forEach(({ id }) => document.getElementById(id)?.click());
      scrolled.forEach(([id, left]) => document.getElementById(id)?.scrollTo({ left }));
      if (key) {
        const again = [...figures.querySelectorAll(active.tagName)].find((each) => keyOf(each) === key);
        if (again) again.focus({ preventScroll: true });
      }
    };

    const refresh = async () => {
      if (!isSeen()) return;
      if (Date.now() - refreshedAt > STALE_AFTER) stale.hidden = false;
      if (isBusy || isInUse()) return;
      isBusy = true;
      const request = new AbortController();
      const timer = setTimeout(() => request.abort(), TIMEOUT);
      try {
        const options = { credentials: "same-origin", cache: "no-store", signal: request.signal };
        const answer = await fetch(panel.dataset.outboxPanel, options);
        // A logged-out user is redirected to the login page, which must not be shown as the panel.
        if (!answer.ok || answer.redirected) throw new Error(String(answer.status));
        const html = await answer.text();
        if (isInUse()) return;
        replace(html);
        refreshedAt = Date.now();
        stale.hidden = true;
      } catch {
        stale.hidden = false;
      } finally {
        clearTimeout(timer);
        isBusy = false;
      }
    };

    setInterval(refresh, interval);
    document.addEventListener("visibilitychange", refresh);
    if ("outboxEmpty" in panel.dataset) refresh();
  };

  const startAll = () => document.querySelectorAll("[data-outbox-panel]").forEach(start);
  if (document.readyState === "loading") document.addEventListener("DOMContentLoaded", startAll);
  else startAll();
})();
