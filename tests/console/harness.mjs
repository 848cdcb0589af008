// Starts three brokers, a schema registry and a browser. KafkaJS, which shares no code with the console, is the client
// that its numbers are compared with.
import assert from 'node:assert/strict'
import { execFileSync, spawn } from 'node:child_process'
import { once } from 'node:events'
import { openSync, readFileSync } from 'node:fs'
import { createServer } from 'node:http'
import { setTimeout as sleep } from 'node:timers/promises'
import kafkajs from 'kafkajs'
import { chromium } from 'playwright-core'

export const [binary, dataDir, screenshotDir] = process.argv.slice(2)
const TIMEOUT_MS = 60e3

/** Repeats a check until it passes. Pages poll, so a number may be a few seconds old. */
export async function eventually(check) {
  for (const deadline = Date.now() + TIMEOUT_MS; ; await sleep(250)) {
    try {
      return await check()
    } catch (error) {
      if (Date.now() > deadline) throw error
    }
  }
}

const SHIPMENT_SCHEMA = { type: 'record', name: 'Shipment', fields: [{ name: 'carrier', type: 'string' }, { name: 'parcels', type: 'int' }] }

/** A registry whose schema 1 is `SHIPMENT_SCHEMA`. */
export const registry = createServer((request, response) => {
  const isKnown = /^\/schemas\/ids\/1\b/.test(request.url)
  response.writeHead(isKnown ? 200 : 404).end(JSON.stringify(isKnown ? { schema: JSON.stringify(SHIPMENT_SCHEMA) } : { error_code: 40403 }))
}).listen(0, '127.0.0.1')
await once(registry, 'listening')

/** Encodes a shipment in Confluent's wire format. */
export const avroShipment = (carrier, parcels, schemaId = 1) => Buffer.from([0, 0, 0, 0, schemaId, 2 * carrier.length, ...Buffer.from(carrier), 2 * parcels])

async function startBroker(id, options) {
  const log = `${dataDir}/${id}.log`
  const child = spawn(binary, [
    'serve', `--store=file://${dataDir}/store`, '--linger=5', `--node-id=${id}`, '--listen=SASL_PLAINTEXT://127.0.0.1:0', '--acls',
    '--super-user=admin', `--users=${dataDir}/users`, '--log-format=json', ...options,
  ], { stdio: ['ignore', 'ignore', openSync(log, 'w')] })
  process.on('exit', () => child.kill('SIGKILL'))
  const logged = name => readFileSync(log, 'utf8').match(`"${name}":"(.*?)"`)[1]
  return { id, child, log, url: await eventually(() => logged('url')), address: logged('address') }
}

/** The first broker's console decodes records, and the third one's is served over TLS. */
export const brokers = [
  await startBroker(1, ['--monitor=127.0.0.1:0', `--schema-registry=http://127.0.0.1:${registry.address().port}`]),
  await startBroker(2, ['--monitor=127.0.0.1:0']),
  await startBroker(3, ['--monitor=https://127.0.0.1:0', `--tls-certificate=${dataDir}/certificate.pem`, `--tls-key=${dataDir}/key.pem`]),
]

export const client = (username = 'admin', password = 'wonderland', clientId = 'shop') => new kafkajs.Kafka({
  clientId, brokers: [brokers[0].address], sasl: { mechanism: 'scram-sha-256', username, password }, logLevel: kafkajs.logLevel.NOTHING,
})

export const admin = client().admin()
export const producer = client().producer({ createPartitioner: kafkajs.Partitioners.DefaultPartitioner, allowAutoTopicCreation: false })
await Promise.all([admin.connect(), producer.connect()])
await eventually(async () => assert.equal((await admin.describeCluster()).brokers.length, 3))

/** Starts a consumer that reads a topic from its beginning. */
export async function consume(groupId, topic, options = {}, kafka = client()) {
  const consumer = kafka.consumer({ groupId, maxWaitTimeInMs: 500, sessionTimeout: 10e3, heartbeatInterval: 1000 })
  await consumer.subscribe({ topic, fromBeginning: true })
  await consumer.run({ eachBatch: async () => {}, ...options })
  return consumer
}

/** Returns the start, end and committed offset of each partition, and its lag, as a client finds them. */
export async function measure(topic, groupId) {
  const logs = (await admin.fetchTopicOffsets(topic)).sort((a, b) => a.partition - b.partition)
  const commits = groupId ? (await admin.fetchOffsets({ groupId, topics: [topic] }))[0].partitions : []
  return logs.map(({ partition, low, high }) => {
    const [start, end, committed] = [low, high, commits.find(it => it.partition === partition)?.offset ?? -1].map(Number)
    return { partition, start, end, committed, lag: end - Math.max(committed, start) }
  })
}

const browser = await chromium.launch({
  executablePath: execFileSync('which', ['chromium'], { encoding: 'utf8' }).trim(),
  args: ['--disable-gpu', '--disable-quic', '--no-first-run', '--disable-background-networking', '--disable-component-update', '--disable-sync'],
})

/** Opens a broker's console. An uncaught error, a policy violation or a request to another origin fails the run. */
export async function openPage({ url }, options = {}) {
  const context = await browser.newContext({ viewport: { width: 1280, height: 800 }, ignoreHTTPSErrors: true, baseURL: url, ...options })
  const page = await context.newPage()
  page.setDefaultTimeout(TIMEOUT_MS)
  page.on('pageerror', error => { throw error })
  page.on('console', message => assert.doesNotMatch(message.text(), /Content.Security.Policy|Trusted/))
  page.on('request', request => assert.ok(request.url().startsWith(url) || request.url().startsWith('data:'), request.url()))
  await page.goto(url)
  return page
}

export async function signIn(page, user = 'admin', password = 'wonderland') {
  await page.getByLabel('Username').fill(user)
  await page.getByLabel('Password').fill(password)
  await page.getByRole('button', { name: 'Sign in' }).click()
  await page.getByRole('button', { name: 'Sign out' }).or(page.getByText('Invalid username')).waitFor()
  return page
}

export async function test(name, body) {
  try {
    await body()
    console.log(name)
  } catch (error) {
    for (const [index, context] of browser.contexts().entries()) await context.pages()[0]?.screenshot({ path: `${dataDir}/failure-${index}.png` })
    console.log(`FAILED: ${name}`)
    throw error
  }
}

export async function finish() {
  await browser.close()
  process.exit()
}
