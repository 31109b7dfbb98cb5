// Fills the body of a table. Only cells that have changed are drawn again, so that the keyboard keeps
// its place and a selection stays.

import { link } from './elements.js'
import { urlOfKey } from './route.js'
import { keyOf } from './words.js'

// A row is a list of cells. A cell is a list of texts and of [text, key], which opens that key. The
// first `naming` cells identify a row.
export function fill (body, rows, naming = 1) {
  const wanted = rows.map(cells => JSON.stringify(cells.slice(0, naming)))
  for (const row of [...body.rows]) if (!wanted.includes(row.named)) row.remove()
  rows.forEach((cells, at) => {
    const row = body.rows[at]?.named === wanted[at] ? body.rows[at] : body.insertRow(at)
    row.named = wanted[at]
    cells.forEach((parts, i) => fillCell(row.cells[i] ?? row.insertCell(), parts))
  })
  while (body.rows.length > rows.length) body.deleteRow(-1)
}

function fillCell (cell, parts) {
  const drawn = JSON.stringify(parts)
  if (cell.drawn === drawn) return
  cell.drawn = drawn
  cell.replaceChildren(...parts.map(part => (
    typeof part === 'string' ? part : link(part[0], urlOfKey(keyOf(part[1])))
  )))
  cell.title = cell.textContent
}
