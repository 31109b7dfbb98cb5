// Update a table body in place. Unchanged cells are kept, which preserves focus and text selection.

import { createElement, link } from './elements.js'
import { keyFromJson } from './format.js'
import { keyUrl } from './route.js'

// A row is an array of cells. A cell is an array of parts: strings, [label, key] pairs, which become
// links to keys, and { tag, parts } objects, which become elements. The first `idColumns`
// cells identify a row.
export function updateTable(body, rows, idColumns = 1) {
  const rowIds = rows.map(cells => JSON.stringify(cells.slice(0, idColumns)))
  for (const row of [...body.rows]) if (!rowIds.includes(row.rowId)) row.remove()
  rows.forEach((cells, index) => {
    const row = body.rows[index]?.rowId === rowIds[index] ? body.rows[index] : body.insertRow(index)
    row.rowId = rowIds[index]
    for (const [i, parts] of cells.entries()) updateCell(row.cells[i] ?? row.insertCell(), parts)
  })
  while (body.rows.length > rows.length) body.deleteRow(-1)
}

function updateCell(cell, parts) {
  const contentJson = JSON.stringify(parts)
  if (cell.contentJson === contentJson) return
  cell.contentJson = contentJson
  cell.replaceChildren(...parts.map(renderPart))
  cell.title = [...cell.childNodes].map(child => child.textContent).join(' ')
}

function renderPart(part) {
  if (typeof part === 'string') return part
  if (Array.isArray(part)) return link(part[0], keyUrl(keyFromJson(part[1])))
  return createElement(part.tag, part.parts.map(renderPart))
}
