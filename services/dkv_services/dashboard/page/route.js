// Client-side routes, such as `#keys?key=config/db&revision=7`. Browsers never send the URL fragment,
// so routes do not appear in proxy logs.

import { formatKey, parseKey } from './format.js'

const VIEWS = ['cluster', 'keys', 'jobs', 'leases', 'access']
const TEXT_PARAMETERS = ['author', 'all', 'revision', 'against', 'history', 'since', 'until']
const KEY_PARAMETERS = ['prefix', 'from', 'key'] // In the URL, these are escaped with `formatKey`.

// Return the view and its parameters. A missing parameter is an empty string.
export function currentRoute() {
  const [, view, query] = location.hash.match(/^#?([^?]*)\??(.*)/s)
  const searchParams = new URLSearchParams(query)
  const route = { view: VIEWS.includes(view) ? view : VIEWS[0] }
  for (const name of TEXT_PARAMETERS) route[name] = searchParams.get(name) ?? ''
  for (const name of KEY_PARAMETERS) route[name] = parseKey(searchParams.get(name) ?? '')
  return route
}

export function routeUrl({ view, ...parameters }) {
  const query = Object.entries(parameters)
    .filter(([, value]) => value)
    .map(
      ([name, value]) =>
        `${name}=${encodeURIComponent(KEY_PARAMETERS.includes(name) ? formatKey(value) : value).replaceAll('%2F', '/')}`,
    )
  return `#${view}${query.length ? '?' : ''}${query.join('&')}`
}

export const keyUrl = key => routeUrl({ view: 'keys', key })

// Navigate without adding an entry to the browser history.
export const replaceRoute = route => location.replace(routeUrl(route))
