// Requests for everything that is not in the stream of events.

const base = document.body.dataset.base;
const asked = new Map();

/** @param {string} path */
export const address = path => base + path;

// Whether a request has no answer yet. A part that is refreshed waits for it: a slow server would
// otherwise never complete an answer.
/** @param {string} name */
export const isAsked = name => asked.has(name);

// The answer, or null. A request cancels an older one with the same name.
/** @param {string} name @param {string} path */
export async function ask(name, path) {
  asked.get(name)?.abort();
  const question = new AbortController();
  asked.set(name, question);
  try {
    const reply = await fetch(address(path), { signal: question.signal });
    return reply.ok ? await reply.json() : null;
  } catch {
    // The stream of events reports a lost server.
    return null;
  } finally {
    if (asked.get(name) === question) asked.delete(name);
  }
}
