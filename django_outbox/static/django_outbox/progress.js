/* Runs the steps of a bulk action, one request after the other, and updates the progress bar.
   Without this script, the user starts each step with the Continue button. */
"use strict";
(() => {
  // The action was cancelled while a step was running, which may still add to the count.
  if (document.querySelector("[data-outbox-reload]")) setTimeout(() => location.reload(), 1000);

  const form = document.querySelector("[data-outbox-steps]");
  const resume = form && form.elements.continue;
  if (!resume) return;
  const bar = document.querySelector(".outbox-progress progress");
  const text = document.querySelector("[data-outbox-text]");
  const problem = document.querySelector("[data-outbox-problem]");
  const idle = document.querySelector("[data-outbox-idle]");
  const ATTEMPTS = 5; // enough for a web process to restart
  let isRunning = false;

  const sleep = (seconds) => new Promise((resolve) => setTimeout(resolve, seconds * 1000));

  const setRunning = (value) => {
    isRunning = value;
    // A hidden button cannot keep the focus. It does not go to Cancel, where a second Enter would land.
    if (value && document.activeElement === resume) {
      text.tabIndex = -1;
      text.focus();
    }
    resume.hidden = idle.hidden = value;
  };

  // Returns the server's answer, or null if there is none. Repeating a step is safe.
  const step = async () => {
    const body = new FormData(form);
    body.set("script", "1");
    for (let attempt = 1; attempt <= ATTEMPTS && isRunning; attempt++) {
      try {
        const answer = await fetch(location.href, { method: "POST", body, credentials: "same-origin" });
        // A logged-out user is redirected to the login page.
        if (answer.redirected || answer.status === 403 || answer.status === 404) return null;
        if (answer.ok) return await answer.json();
      } catch {
        // The connection was lost.
      }
      await sleep(attempt);
    }
    return null;
  };

  const run = async () => {
    setRunning(true);
    problem.hidden = true;
    while (isRunning) {
      const progress = await step();
      if (!isRunning) return; // The user has pressed Cancel.
      if (progress && progress.is_over) return location.reload();
      if (progress) {
        text.textContent = progress.text;
        if (progress.percent !== null) bar.value = progress.percent;
      }
      if (!progress || progress.problem) {
        problem.textContent = progress ? progress.problem : form.dataset.outboxFailed;
        problem.hidden = false;
        setRunning(false);
        resume.focus();
      } else if (progress.is_busy) {
        await sleep(1);
      }
    }
  };

  form.addEventListener("submit", (event) => {
    if (event.submitter !== resume) {
      isRunning = false;
      return;
    }
    event.preventDefault();
    if (!isRunning) run();
  });
  if ("outboxStart" in form.dataset) run();
})();
