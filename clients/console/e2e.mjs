// End-to-end tests of the console in a real browser.
// Usage: node e2e.mjs BOOTSTRAP CONSOLE_URL SASL_CONSOLE_URL [SCREENSHOT_DIR]
import { execFileSync, spawn } from 'node:child_process'
import { once } from 'node:events'
import { chromium } from 'playwright-core'
import { takeScreenshots } from './pictures.mjs'

const [bootstrap, consoleUrl, saslConsoleUrl, screenshotDir] = process.argv.slice(2)
const executablePath = execFileSync('which', ['chromium'], { encoding: 'utf8' }).trim()
const args = ['--disable-gpu', '--disable-quic', '--no-first-run', '--disable-background-networking', '--disable-component-update', '--disable-sync']
const browser = await chromium.launch({ executablePath, args })

/** Runs kcat with `input` on its standard input. */
async function kcat(options, input = '') {
  const child = spawn('kcat', ['-q', '-b', bootstrap, ...options], { stdio: ['pipe', 'ignore', 'inherit'] })
  child.stdin.end(input)
  const [code] = await once(child, 'exit')
  if (code !== 0) throw new Error(`kcat ${options.join(' ')} exited with code ${code}`)
}

const produce = (topic, lines, ...options) => kcat(['-P', '-t', topic, ...options], lines)
const consume = (group, topic, ...options) => kcat(['-G', group, '-X', 'auto.offset.reset=earliest', ...options, topic])

/** Opens a page. An uncaught error or a request to another origin fails the test. */
async function openPage(url, options = {}) {
  const page = await (await browser.newContext({ viewport: { width: 1200, height: 800 }, ...options })).newPage()
  page.setDefaultTimeout(20_000)
  page.on('pageerror', error => { throw error })
  page.on('request', request => {
    if (!request.url().startsWith(new URL(url).origin) && !request.url().startsWith('data:')) throw new Error(`unexpected request to ${request.url()}`)
  })
  await page.goto(url)
  return page
}

async function test(name, body) {
  await body()
  console.log(name)
}

function assertEqual(label, expected, actual) {
  if (expected !== actual) throw new Error(`${label}: expected ${expected}, got ${actual}`)
}

const page = await openPage(consoleUrl)

await test('a new topic appears, and a produced message is searchable', async () => {
  await page.getByText('No topics yet').waitFor()
  await produce('fruit', 'apple\npear\n')
  await page.getByRole('link', { name: 'fruit' }).click()
  await page.locator('summary', { hasText: 'pear' }).waitFor()
  await page.getByText('Produce message').click()
  await page.locator('[name=value]').fill('{"fruit":"quince","count":3}')
  await page.getByLabel('Headers (one').fill('from: the console')
  await page.getByRole('button', { name: 'Produce', exact: true }).click()
  await page.getByText('Produced to partition 0 at offset 2').waitFor()
  await page.getByLabel('Text in key').fill('QUINCE')
  await page.getByRole('button', { name: 'Search', exact: true }).click()
  await page.getByText('1 message found.').waitFor()
  await page.locator('summary', { hasText: 'quince' }).click()
  await page.getByText('"fruit": "quince"').waitFor() // JSON is pretty-printed.
  await page.getByText('the console').waitFor()
})

await test('group lag updates live, and the offsets of an empty group can be reset', async () => {
  await consume('kitchen', 'fruit', '-c', '1')
  await page.getByRole('link', { name: 'Consumer groups' }).click()
  await page.getByRole('row', { name: /kitchen 2 / }).waitFor()
  await page.getByRole('table').getByRole('link', { name: 'kitchen' }).click()
  await page.locator('main').getByText('Lag: 2 messages. No active consumers').waitFor()
  await consume('kitchen', 'fruit', '-e')
  await page.getByText('Up to date').waitFor()
  await page.locator('[name=to]').selectOption('Earliest')
  await page.getByRole('button', { name: 'Reset offsets' }).click()
  await page.locator('main').getByText('Lag: 3 messages').waitFor()
})

await test('HTML in records is rendered as text', async () => {
  const xss = '<img src=x onerror="document.title=1"><script>document.title=1</script>'
  await produce('fruit', `${xss}:${xss}\n`, '-K:', '-H', `${xss.replaceAll('=', ' ')}=${xss}`)
  await page.goto(consoleUrl + '#/topic/fruit')
  await page.locator('summary', { hasText: 'onerror' }).click()
  await page.locator('pre', { hasText: 'onerror' }).waitFor()
  assertEqual('injected elements', 0, await page.locator('main img, main script').count())
  assertEqual('title', 'fruit – Straum', await page.title())
})

await test('JSON is shown losslessly, and an out-of-range timestamp does not break the list', async () => {
  await produce('fruit', '{"id":12345678901234567890,"price":1.10,"id":2}\n')
  await page.route('**/api/search', async route => {
    const response = await route.fetch()
    const json = await response.json()
    json.messages[0].time = 2 ** 63
    await route.fulfill({ response, json })
  })
  await page.reload()
  await page.getByText('after year 9999').waitFor()
  await page.locator('summary', { hasText: '1234567890' }).click()
  assertEqual('JSON', '{\n  "id": 12345678901234567890,\n  "price": 1.10,\n  "id": 2\n}', await page.locator('pre').textContent())
  await page.unroute('**/api/search')
})

await test('an invalid URL redirects to the topic list or shows an error', async () => {
  for (const path of ['topic/%zz', 'topic', 'constructor']) {
    await page.goto(`${consoleUrl}#/${path}`)
    await page.getByRole('heading', { name: 'Topics' }).waitFor()
  }
  await page.goto(`${consoleUrl}#/group/nosuch`)
  await page.getByText('Consumer group not found.').waitFor()
  await page.goto(`${consoleUrl}#/topic/fruit?foo=1&from=time&time=1000`)
  await page.getByText(/\d+ messages found\./).waitFor()
  assertEqual('timestamp in the URL', true, page.url().includes('time=1000'))
})

await test('messages of an open transaction are hidden, with a notice', async () => {
  const producer = spawn('kcat', ['-q', '-b', bootstrap, '-P', '-t', 'held', '-X', 'transactional.id=w', '-X', 'linger.ms=0'], { stdio: ['pipe', 'ignore', 'inherit'] })
  producer.stdin.write('hidden\n'.repeat(20_000)) // kcat buffers several KB of input.
  await page.goto(consoleUrl + '#/topics')
  await page.getByRole('link', { name: 'held' }).click()
  await page.getByText('Hidden by open transactions').waitFor()
  await page.reload()
  await page.getByText('No messages found. An open transaction hides').waitFor()
  producer.stdin.end()
  await once(producer, 'exit')
})

await test('a search shows its progress and can be stopped', async () => {
  let requestCount = 0
  const body = JSON.stringify({ messages: [], ranges: [], remaining: 60e6, total: 100e6 })
  await page.route('**/api/search', route => { requestCount += 1; return route.fulfill({ body }) })
  await page.goto(consoleUrl + '#/topic/fruit')
  await page.getByLabel('Text in key').fill('nowhere')
  await page.getByRole('button', { name: 'Search', exact: true }).click()
  await page.getByText('40,000,000 of 100,000,000').waitFor()
  await page.getByRole('button', { name: 'Stop' }).click()
  await page.getByRole('button', { name: 'Continue' }).waitFor()
  const countAtStop = requestCount
  await page.waitForTimeout(500)
  assertEqual('requests after stopping', countAtStop, requestCount)
  await page.unroute('**/api/search')
})

await test('the console is usable with only a keyboard', async () => {
  const tab = await openPage(consoleUrl)
  await tab.getByRole('link', { name: 'fruit' }).waitFor()
  const focused = () => tab.evaluate(() => document.activeElement.textContent || document.activeElement.name)
  const tabTo = async target => {
    for (let presses = 0; await focused() !== target; presses++) {
      if (presses > 30) throw new Error(`${target} is not reachable with the Tab key`)
      await tab.keyboard.press('Tab')
    }
  }
  await tabTo('fruit')
  await tab.keyboard.press('Enter')
  await tab.getByText('Produce message').waitFor()
  await tabTo('Produce message')
  await tab.keyboard.press('Enter')
  await tabTo('key')
  await tab.keyboard.type('by hand')
  await tab.keyboard.press('Enter')
  await tab.getByText('Produced to partition 0').waitFor()
})

await test('dark mode applies, and every page fits a phone screen', async () => {
  await produce('fruit', 'v\n', '-H', `${'long'.repeat(50)}=v`)
  const background = page => page.evaluate(() => getComputedStyle(document.body).backgroundColor)
  const phone = await openPage(consoleUrl, { viewport: { width: 360, height: 740 }, colorScheme: 'dark' })
  if (await background(page) === await background(phone)) throw new Error('dark mode does not change the background')
  for (const path of ['topics', 'topic/fruit', 'groups', 'group/kitchen', 'cluster']) {
    await phone.goto(`${consoleUrl}#/${path}`)
    await phone.getByRole('table').first().waitFor()
    if (path === 'topic/fruit') await phone.locator('summary', { hasText: /^v$/ }).click()
    assertEqual(`width of ${path}`, 360, await phone.evaluate(() => document.documentElement.scrollWidth))
  }
})

await test('a broker with SASL requires sign-in', async () => {
  const tab = await openPage(saslConsoleUrl)
  const signIn = async password => {
    await tab.getByLabel('Username').fill('alice')
    await tab.getByLabel('Password').fill(password)
    await tab.getByRole('button', { name: 'Sign in' }).click()
  }
  await signIn('looking-glass')
  await tab.getByText('Invalid username or password').waitFor()
  await signIn('wonderland')
  await tab.getByText('No topics yet').waitFor()
  await tab.getByRole('button', { name: 'Sign out' }).click()
  await tab.getByRole('heading', { name: 'Sign in' }).waitFor()
})

if (screenshotDir) await takeScreenshots({ openPage, consoleUrl, produce, consume, dir: screenshotDir })
await browser.close()
