// Converts code to and from the text of a link. The compression's checksum detects a link that was cut.
const pipe = (bytes, stream) => new Response(new Blob([bytes]).stream().pipeThrough(stream));

export async function encodeCode(code) {
  const bytes = new Uint8Array(await pipe(code, new CompressionStream("deflate")).arrayBuffer());
  const base64 = btoa(Array.from(bytes, (byte) => String.fromCharCode(byte)).join(""));
  return base64.replaceAll("+", "-").replaceAll("/", "_").replaceAll("=", "");
}

export async function decodeCode(text) {
  const bytes = Uint8Array.from(atob(text.replaceAll("-", "+").replaceAll("_", "/")), (character) => character.charCodeAt(0));
  return pipe(bytes, new DecompressionStream("deflate")).text();
}
