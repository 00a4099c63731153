// Decompresses raw DEFLATE (RFC 1951). The browser's DecompressionStream is asynchronous, and rendering a value is not.

/** @typedef {import("../lib/bytes.js").Bytes} Bytes */
/** @typedef {Map<number, number>} Code Symbols by their Huffman code, with a 1 bit in front that marks its length. */

const [STORED, FIXED, DYNAMIC] = [0, 1, 2];
const END_OF_BLOCK = 256;
const LENGTH_SYMBOL_MAX = 285;
const DISTANCE_SYMBOL_MAX = 29;
const CODE_BITS_MAX = 15;
/** The order in which a dynamic block lists the code for its code lengths. */
const HEADER_SYMBOLS = [16, 17, 18, 0, 8, 7, 9, 6, 10, 5, 11, 4, 12, 3, 13, 2, 14, 1, 15];

class InvalidStream extends Error {}

/** @type {(condition: boolean) => void} */
function expect(condition) {
  if (!condition) throw new InvalidStream();
}

/** @type {(count: number, value: number) => number[]} */
const repeat = (count, value) => Array.from({ length: count }, () => value);

const FIXED_LITERALS = codeOf([...repeat(144, 8), ...repeat(112, 9), ...repeat(24, 7), ...repeat(8, 8)]);
const FIXED_DISTANCES = codeOf(repeat(32, 5));

/**
 * Returns undefined unless `stream` is exactly one valid stream, with `size` bytes of contents.
 * @type {(stream: Bytes, size: number) => Uint8Array | undefined}
 */
export function inflate(stream, size) {
  try {
    return new Inflater(stream, size).run();
  } catch (error) {
    if (error instanceof InvalidStream) return undefined;
    throw error;
  }
}

class Inflater {
  #stream;
  #bitsRead = 0;
  #output;
  #written = 0;

  /** @param {Bytes} stream @param {number} size */
  constructor(stream, size) {
    this.#stream = stream;
    this.#output = new Uint8Array(size);
  }

  run() {
    for (let isLast = false; !isLast; ) {
      isLast = this.#bits(1) === 1;
      const type = this.#bits(2);
      expect(type <= DYNAMIC);
      if (type === STORED) this.#storedBlock();
      else if (type === FIXED) this.#codedBlock(FIXED_LITERALS, FIXED_DISTANCES);
      else this.#codedBlock(...this.#dynamicCodes());
    }
    expect(this.#written === this.#output.length && Math.ceil(this.#bitsRead / 8) === this.#stream.length);
    return this.#output;
  }

  #storedBlock() {
    this.#bitsRead = Math.ceil(this.#bitsRead / 8) * 8;
    const length = this.#bits(16);
    expect(this.#bits(16) === (length ^ 0xffff));
    for (let left = length; left > 0; left--) this.#write(this.#bits(8));
  }

  /** Reads a block's codes for literals and lengths, and for distances. @type {() => [Code, Code]} */
  #dynamicCodes() {
    const literalCount = 257 + this.#bits(5);
    const total = literalCount + 1 + this.#bits(5);
    const headerLengths = repeat(HEADER_SYMBOLS.length, 0);
    for (const symbol of HEADER_SYMBOLS.slice(0, 4 + this.#bits(4))) headerLengths[symbol] = this.#bits(3);
    const headerCode = codeOf(headerLengths);
    const lengths = [];
    while (lengths.length < total) {
      const symbol = this.#symbol(headerCode);
      expect(symbol !== 16 || lengths.length > 0);
      if (symbol <= CODE_BITS_MAX) lengths.push(symbol);
      else if (symbol === 16) lengths.push(...repeat(3 + this.#bits(2), lengths.at(-1)));
      else lengths.push(...repeat(symbol === 17 ? 3 + this.#bits(3) : 11 + this.#bits(7), 0));
    }
    expect(lengths.length === total);
    return [codeOf(lengths.slice(0, literalCount)), codeOf(lengths.slice(literalCount))];
  }

  /** @type {(literals: Code, distances: Code) => void} */
  #codedBlock(literals, distances) {
    for (let symbol = this.#symbol(literals); symbol !== END_OF_BLOCK; symbol = this.#symbol(literals)) {
      if (symbol < END_OF_BLOCK) {
        this.#write(symbol);
        continue;
      }
      expect(symbol <= LENGTH_SYMBOL_MAX);
      const length = symbol === LENGTH_SYMBOL_MAX ? 258 : 3 + this.#scaled(symbol - END_OF_BLOCK - 1, 4);
      const distanceSymbol = this.#symbol(distances);
      expect(distanceSymbol <= DISTANCE_SYMBOL_MAX);
      const distance = 1 + this.#scaled(distanceSymbol, 2);
      expect(distance <= this.#written);
      for (let left = length; left > 0; left--) this.#write(this.#output[this.#written - distance]);
    }
  }

  /**
   * Reads the extra bits of a length or distance, and returns its offset from the smallest one. From the third group of
   * symbols on, each group has one more extra bit.
   * @type {(symbol: number, groupSize: number) => number}
   */
  #scaled(symbol, groupSize) {
    if (symbol < groupSize) return symbol;
    const extraBits = Math.floor(symbol / groupSize) - 1;
    return ((groupSize + (symbol % groupSize)) << extraBits) + this.#bits(extraBits);
  }

  /** @type {(code: Code) => number} */
  #symbol(code) {
    for (let marked = 1; ; ) {
      expect(marked < 1 << CODE_BITS_MAX);
      marked = (marked << 1) | this.#bits(1);
      const symbol = code.get(marked);
      if (symbol !== undefined) return symbol;
    }
  }

  /** Reads a number, least significant bit first. @type {(count: number) => number} */
  #bits(count) {
    expect(this.#bitsRead + count <= 8 * this.#stream.length);
    let number = 0;
    for (let bit = 0; bit < count; bit++, this.#bitsRead++) {
      number |= ((this.#stream.charCodeAt(this.#bitsRead >> 3) >> (this.#bitsRead & 7)) & 1) << bit;
    }
    return number;
  }

  /** @type {(byte: number) => void} */
  #write(byte) {
    expect(this.#written < this.#output.length);
    this.#output[this.#written++] = byte;
  }
}

/** Returns the canonical code with these lengths, in which an unused symbol has 0. @type {(lengths: number[]) => Code} */
function codeOf(lengths) {
  const symbols = [...lengths.keys()].filter((symbol) => lengths[symbol] > 0);
  const code = new Map();
  let marked = 1;
  let length = 0;
  for (const symbol of symbols.toSorted((a, b) => lengths[a] - lengths[b])) {
    marked <<= lengths[symbol] - length;
    length = lengths[symbol];
    expect(marked < 2 << length);
    code.set(marked++, symbol);
  }
  return code;
}
