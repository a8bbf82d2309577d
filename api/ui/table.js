// Tables. In narrow windows, the style sheet shows each row as a card.

import { button, el, empty, fill, number } from './dom.js';

/** Number of rows on a page. */
const PAGE_SIZE = 100;

/** Creates a table that updates only the rows and cells that have changed. This preserves the keyboard focus and
 *  allows changes to be highlighted. `key(row)` returns a row's unique key. See `sortedTable` for `onSort`.
 *
 *  Each entry in `columns` has the form `{ head, cell(row), kind, quiet }`. Set `quiet` to turn off highlighting for a
 *  column that changes often. Set `kind` to `'minor'` to hide the column when the browser window is narrow. */
export function rowTable({ caption, columns, key, emptyText, onSort }) {
  const body = el('tbody');
  const heads = columns.map((column) => el('th', { scope: 'col', class: column.kind },
    onSort && column.sort ? button(column.head, () => onSort(column), { class: 'sort' }) : column.head));
  const table = el('table', null, [
    el('caption', { class: 'visually-hidden' }, caption),
    el('thead', null, el('tr', null, heads)),
    body,
  ]);
  const emptyNote = empty(emptyText);
  const node = el('div', { class: 'scroll', tabindex: '0', role: 'region', 'aria-label': caption }, table, emptyNote);
  /** Maps the key of each displayed row to its DOM element. */
  let shown = new Map();

  /** Shows the given rows. If `isUpdate` is set, new rows are highlighted. */
  function show(rows, isUpdate = true) {
    const highlighted = isUpdate && shown.size > 0;
    const restoreFocus = rememberFocus();
    const next = new Map();
    for (const row of rows) {
      const id = key(row);
      next.set(id, shown.has(id) ? updateRow(shown.get(id), row) : createRow(row, highlighted));
    }
    shown = next;
    const elements = [...next.values()];
    // Elements are only moved if necessary: moving them loses the focus and interrupts a click.
    if (elements.length !== body.children.length || elements.some((each, index) => body.children[index] !== each)) {
      body.replaceChildren(...elements);
    }
    table.hidden = rows.length === 0;
    emptyNote.hidden = rows.length > 0;
    if (restoreFocus && !body.contains(document.activeElement)) restoreFocus();
  }

  function cells(row) {
    return columns.map(({ cell, kind, head }) => el('td', { class: kind, 'data-head': typeof head === 'string' && head }, cell(row)));
  }

  function createRow(row, highlighted) {
    return el('tr', { class: highlighted ? 'fresh' : null }, cells(row));
  }

  function updateRow(element, row) {
    element.classList.remove('fresh');
    cells(row).forEach((cell, index) => {
      const old = element.children[index];
      const wasHighlighted = old.classList.contains('fresh');
      old.classList.remove('fresh');
      if (!old.className) old.removeAttribute('class');
      if (old.isEqualNode(cell)) return;
      if (!columns[index].quiet || wasHighlighted) cell.classList.add('fresh');
      old.replaceWith(cell);
    });
    return element;
  }

  /** Remembers which link or button in the table has the focus. Returns a function that restores the focus after the
   *  cell has been replaced. Returns null if the focus is not in a row of this table. */
  function rememberFocus() {
    const element = document.activeElement?.closest?.('tr');
    if (!element || !body.contains(element)) return null;
    const id = [...shown].find(([, known]) => known === element)?.[0];
    const index = [...element.querySelectorAll('a, button')].indexOf(document.activeElement);
    return () => shown.get(id)?.querySelectorAll('a, button')[index]?.focus();
  }

  return { node, show };
}

/** Creates a table with pages and sortable columns, for rows that are all in memory. A column's `sort(row)` returns the
 *  sort key, a number or a string. A click on the column's header sorts by that key, a second click reverses the order,
 *  and a third restores the original order. */
export function sortedTable({ columns, ...options }) {
  const table = rowTable({ columns, ...options, onSort: sortBy });
  const heads = [...table.node.querySelectorAll('th')];
  const position = el('span', { class: 'quiet', role: 'status' });
  const previous = button('Previous', () => open(page - 1));
  const next = button('Next', () => open(page + 1));
  const pager = el('nav', { class: 'pager', 'aria-label': `Pages of ${options.caption}` }, previous, next, position);
  let rows = [];
  let page = 0;
  /** The column by which the rows are sorted. `direction` is 1 for ascending order and -1 for descending order. */
  let by = null;
  let direction = 1;

  function sortBy(column) {
    // The first click sorts numbers in descending order, and text in ascending order.
    const firstDirection = typeof column.sort(rows[0]) === 'number' ? -1 : 1;
    if (by !== column) [by, direction] = [column, firstDirection];
    else if (direction === firstDirection) direction = -direction;
    else by = null;
    columns.forEach((each, index) => {
      if (each === by) heads[index].setAttribute('aria-sort', direction > 0 ? 'ascending' : 'descending');
      else heads[index].removeAttribute('aria-sort');
    });
    open(0);
  }

  function compare(one, other) {
    const [a, b] = [by.sort(one), by.sort(other)];
    return a < b ? -direction : a > b ? direction : 0;
  }

  function render(isUpdate) {
    page = Math.max(0, Math.min(page, Math.ceil(rows.length / PAGE_SIZE) - 1));
    const shown = (by ? [...rows].sort(compare) : rows).slice(page * PAGE_SIZE, (page + 1) * PAGE_SIZE);
    table.show(shown, isUpdate);
    pager.hidden = rows.length <= PAGE_SIZE;
    previous.disabled = page === 0;
    next.disabled = (page + 1) * PAGE_SIZE >= rows.length;
    fill(position, `${number(page * PAGE_SIZE + 1)} to ${number(page * PAGE_SIZE + shown.length)} of ${number(rows.length)}`);
  }

  function open(to) {
    page = to;
    render(false);
    table.node.scrollTop = 0;
  }

  return {
    node: el('div', { class: 'paged' }, table.node, pager),
    /** Shows the given rows. Returns to the first page, unless the rows are an update of the list already shown. */
    show(all, isUpdate = true) {
      rows = all;
      if (!isUpdate) page = 0;
      render(isUpdate);
    },
  };
}
