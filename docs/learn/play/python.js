// Calls the functions of one module of `pinfold.verify.playground`, in a web worker of its own.
export class Python {
  #worker;
  #calls = new Map();
  #callCount = 0;

  constructor(module) {
    this.#worker = new Worker("worker.js", { type: "module", name: module });
    /** Resolves when Python has loaded, and rejects if it cannot. */
    this.ready = new Promise((resolve, reject) => {
      this.#worker.onerror = (event) => reject(new Error(event.message ?? "worker.js was not downloaded"));
      this.#worker.onmessage = ({ data }) => {
        if (data.ready) resolve();
        else if (data.failure) reject(new Error(data.failure));
        else this.#onCallMessage(data);
      };
    });
  }

  /** With `onProgress`, the function gets a last argument `report`, which returns false once `signal` has aborted. */
  async call(name, args = [], { onProgress, signal } = {}) {
    await this.ready;
    const number = ++this.#callCount;
    const ticket = signal && URL.createObjectURL(new Blob());
    const revoke = () => ticket && URL.revokeObjectURL(ticket);
    if (signal?.aborted) revoke();
    signal?.addEventListener("abort", revoke);
    this.#worker.postMessage({ number, name, args, hasReport: Boolean(onProgress), ticket });
    return new Promise((resolve, reject) => this.#calls.set(number, { resolve, reject, onProgress })).finally(revoke);
  }

  /** Ends the worker at once. Its calls never return. */
  terminate() {
    this.#worker.onmessage = null;
    this.#worker.terminate();
  }

  #onCallMessage({ number, progress, result, error }) {
    const call = this.#calls.get(number);
    if (progress !== undefined) return call.onProgress(progress);
    this.#calls.delete(number);
    if (error) call.reject(Object.assign(new Error(error.message), { name: error.name }));
    else call.resolve(result);
  }
}
