// Colours of instances. A name gets the same colour on every page and in every browser, unless another name on the page
// already has this colour or a similar one. Each name also gets a short label, for people who cannot distinguish the
// colours.

import { el } from './dom.js';

const HUES = 24;

/** Number of colours: each hue in two shades. */
const COLOURS = 2 * HUES;

/** Returns the 32-bit FNV-1a hash of a string's code points. */
function hash(text) {
  let value = 0x811c9dc5;
  for (const character of text) {
    value = Math.imul(value ^ character.codePointAt(0), 0x01000193) >>> 0;
  }
  return value;
}

/** Gives each name a hue (degrees), a shade (0 or 1) and a label (A, B, … Z, AA, …). The colour is chosen by hashing
 *  the name. If another name already has the same or a similar colour, the next free colour is used. */
export function palette(names) {
  const taken = [];
  const colours = new Map();
  for (const name of [...new Set(names)].sort()) {
    const index = freeColour(hash(name) % COLOURS, taken);
    taken.push(index);
    const hue = Math.round(((index % HUES) * 360) / HUES);
    colours.set(name, { hue, shade: index < HUES ? 0 : 1, label: label(colours.size) });
  }
  return colours;
}

function freeColour(preferred, taken) {
  if (taken.length >= COLOURS) return preferred;
  for (const distanceMin of taken.length < HUES / 3 ? [2, 1, 0] : taken.length < HUES ? [1, 0] : [0]) {
    for (let step = 0; step < COLOURS; step += 1) {
      // Step by seven, so that a name whose colour is taken gets a clearly different hue rather than an adjacent one.
      const index = (preferred + 7 * step) % COLOURS;
      if (taken.every((other) => index !== other && (distanceMin === 0 || distance(index, other) >= distanceMin))) return index;
    }
  }
  return preferred;
}

/** Returns the distance between two colours' hues, in steps around the colour wheel. */
function distance(one, other) {
  const steps = Math.abs((one % HUES) - (other % HUES));
  return Math.min(steps, HUES - steps);
}

function label(index) {
  const letter = String.fromCharCode(65 + (index % 26));
  return index < 26 ? letter : label(Math.floor(index / 26) - 1) + letter;
}

/** Returns the custom properties from which the style sheet computes the colour. */
export function colourVars(colour) {
  return { '--hue': colour.hue, '--shade': colour.shade };
}

/** Returns a swatch with an instance's colour and label. The swatch is grey if the instance has no colour. */
export function swatch(colour) {
  return el('span', { class: 'swatch', vars: colour ? colourVars(colour) : {}, 'aria-hidden': 'true' }, colour?.label ?? '');
}
