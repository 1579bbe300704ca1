// The search takes `-`, `:` and `*` for operators, so it would fail on `--reuse`, on `grid://` and
// on most pasted errors. Give it only the words. MkDocs's search/main.js defines `searchWorker`.
document.addEventListener("DOMContentLoaded", () => {
  const post = searchWorker.postMessage.bind(searchWorker);
  searchWorker.postMessage = (message) =>
    post(message.query ? { query: message.query.replace(/\W+/g, " ").trim() } : message);
});
