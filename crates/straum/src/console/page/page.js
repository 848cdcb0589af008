// The console's entry point: routing, sign-in and the polling loop.
import { callApi, element, field, onSubmit, routeUrl, updateContent } from './common.js'
import { showCluster } from './cluster.js'
import { showGroup, showGroups } from './groups.js'
import { showTopic, showTopics } from './topics.js'
import { warningBanner } from './warnings.js'

const POLL_INTERVAL_MS = 5000

const main = document.getElementById('main')
/** Each page renders into a container and returns a function that refreshes it. */
const pages = { topics: showTopics, topic: showTopic, groups: showGroups, group: showGroup, cluster: showCluster }
let refresh = async () => {}

/** Parses the URL fragment, such as `#/topic/orders`, into a page and its arguments. Returns [] if it is malformed. */
function parseRoute() {
  try {
    return location.hash.slice(2).split('?')[0].split('/').map(decodeURIComponent)
  } catch {
    return []
  }
}

async function showCurrentPage() {
  const [page, ...args] = parseRoute()
  const isValid = Object.hasOwn(pages, page) && args.filter(Boolean).length >= pages[page].length - 1
  if (!isValid) return location.replace(routeUrl('topics'))
  for (const navLink of document.querySelectorAll('nav a')) {
    const isCurrent = navLink.getAttribute('href').startsWith('#/' + page)
    isCurrent ? navLink.setAttribute('aria-current', 'page') : navLink.removeAttribute('aria-current')
  }
  document.title = [...args, 'Straum'].join(' – ')
  const container = element('div')
  main.replaceChildren(container)
  refresh = async () => {}
  try {
    const refreshPage = await pages[page](container, ...args)
    if (container.isConnected) refresh = refreshPage ?? refresh
  } catch (error) {
    showError(container, error)
  }
}

function showError(container, error) {
  if (error.status === 401) return showSignIn()
  container.prepend(element('p', { role: 'alert' }, error.message))
}

function showSignIn() {
  if (document.getElementById('sign-in')) return
  const status = element('p', { role: 'alert' })
  const form = element('form', { id: 'sign-in' },
    field('Username', element('input', { name: 'user', autocomplete: 'username', required: true })),
    field('Password', element('input', { name: 'password', type: 'password', autocomplete: 'current-password', required: true })),
    element('button', { class: 'primary' }, 'Sign in'))
  onSubmit(form, status, async credentials => {
    await callApi('login', credentials)
    location.reload()
  })
  refresh = async () => {}
  main.replaceChildren(element('h1', {}, 'Sign in'), element('p', { class: 'muted' }, 'Use your SASL username and password.'), form, status)
  form.querySelector('input').focus()
}

async function showUser() {
  const about = await callApi('about')
  const signOut = element('button', { onclick: () => callApi('logout').then(() => location.reload()) }, 'Sign out')
  const signIn = element('button', { onclick: showSignIn }, 'Sign in')
  const user = document.getElementById('user')
  user.replaceChildren(...about.user ? [about.user, ' ', signOut] : about.hasUsers ? [signIn] : [])
}

/** Refreshes the page and the warning banner, unless the tab is hidden. */
async function poll() {
  if (document.hidden) return
  const banner = document.getElementById('warnings')
  try {
    await refresh()
    updateContent(banner, await warningBanner())
  } catch (error) {
    if (error.status === 401) showSignIn()
    else updateContent(banner, element('ul', {}, element('li', {}, error.message)))
  }
}

addEventListener('hashchange', async () => {
  await showCurrentPage()
  main.focus()
})
await showUser().catch(error => showError(main, error))
await showCurrentPage()
for (;;) {
  const startedAt = performance.now()
  await poll()
  // Back off when the broker responds slowly.
  await new Promise(resolve => setTimeout(resolve, Math.max(POLL_INTERVAL_MS, 10 * (performance.now() - startedAt))))
}
