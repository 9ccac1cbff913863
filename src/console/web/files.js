// Files that the console reads from the user's computer, or saves there.

/** The browser reads a file some time after the click that saves it. */
const KEPT_MS = 60_000;

/** Saves a file as a download. Its type keeps the browser from showing it as a page. @type {(name: string, parts: BlobPart[]) => void} */
export function saveFile(name, parts) {
  const href = URL.createObjectURL(new Blob(parts, { type: "application/octet-stream" }));
  Object.assign(document.createElement("a"), { href, download: name }).click();
  setTimeout(() => URL.revokeObjectURL(href), KEPT_MS);
}

/** @type {(part: Blob) => Promise<Uint8Array>} */
export const bytesOf = part => part.arrayBuffer().then(buffer => new Uint8Array(buffer), () => {
  throw new Error("The file cannot be read. If it has changed or moved, choose it again.");
});

/** The text of a file in UTF-8, or in UTF-16 as Windows PowerShell writes it. @type {(data: Uint8Array) => string} */
export function textOf(data) {
  const isLittle = data[0] === 0xff && data[1] === 0xfe || data[1] === 0;
  const isBig = data[0] === 0xfe && data[1] === 0xff || data[0] === 0;
  try {
    return new TextDecoder(isLittle ? "utf-16le" : isBig ? "utf-16be" : "utf-8", { fatal: true }).decode(data);
  } catch {
    throw new Error("The file is not text in UTF-8 or UTF-16. Save it as UTF-8.");
  }
}
