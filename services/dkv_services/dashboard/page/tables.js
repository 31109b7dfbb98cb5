// Update a table body in place. Unchanged cells are kept, which preserves focus and text selection.

import { createElement, link } from './elements.js'
import { renderRecord } from './failures.js'
import { keyFromJson } from './format.js'
import { keyUrl } from './route.js'

// `toCells` turns a record into an array of cells. A cell is an array of parts: strings, [label, key]
// pairs, which become links to keys, and { tag, parts } objects, which become elements. The first
// `idColumns` cells identify a row.
export function updateTable(body, records, toCells, idColumns = 1) {
  const buildCells = record => toCells(record).map(buildCell)
  const buildError = text => [buildCell([{ tag: 'span.bad-record', parts: [text] }])]
  const rows = records.map(record => renderRecord(record, buildCells, buildError))
  const rowIds = rows.map(cells =>
    cells
      .slice(0, idColumns)
      .map(cell => cell.json)
      .join(),
  )
  const columnCount = body.parentElement.tHead.rows[0].cells.length
  for (const row of [...body.rows]) if (!rowIds.includes(row.rowId)) row.remove()
  rows.forEach((cells, index) => {
    const row = body.rows[index]?.rowId === rowIds[index] ? body.rows[index] : body.insertRow(index)
    row.rowId = rowIds[index]
    for (const [i, content] of cells.entries()) updateCell(row.cells[i] ?? row.insertCell(), content)
    if (cells.length === 1) row.cells[0].colSpan = columnCount
  })
  while (body.rows.length > rows.length) body.deleteRow(-1)
}

const buildCell = parts => ({ json: JSON.stringify(parts), nodes: parts.map(buildPart) })

function updateCell(cell, { json, nodes }) {
  if (cell.contentJson === json) return
  cell.contentJson = json
  cell.replaceChildren(...nodes)
  cell.title = [...cell.childNodes].map(child => child.textContent).join(' ')
}

function buildPart(part) {
  if (typeof part === 'string') return part
  if (Array.isArray(part)) return link(part[0], keyUrl(keyFromJson(part[1])))
  return createElement(part.tag, part.parts.map(buildPart))
}
