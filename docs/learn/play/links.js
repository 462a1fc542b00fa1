// Converts code to and from the text of a link. The compression's checksum detects a link that was cut.

async function pipe(bytes, stream) {
  // A `Response` could collect these too, but Firefox then reports a damaged link as an uncaught error.
  const chunks = [];
  await new Blob([bytes]).stream().pipeThrough(stream).pipeTo(new WritableStream({ write: (chunk) => void chunks.push(chunk) }));
  return new Blob(chunks);
}

export async function encodeCode(code) {
  const bytes = new Uint8Array(await (await pipe(code, new CompressionStream("deflate"))).arrayBuffer());
  const base64 = btoa(Array.from(bytes, (byte) => String.fromCharCode(byte)).join(""));
  return base64.replaceAll("+", "-").replaceAll("/", "_").replaceAll("=", "");
}

export async function decodeCode(text) {
  const bytes = Uint8Array.from(atob(text.replaceAll("-", "+").replaceAll("_", "/")), (character) => character.charCodeAt(0));
  return (await pipe(bytes, new DecompressionStream("deflate"))).text();
}
