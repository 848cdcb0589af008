// Takes the README's screenshots, using sample orders from a shop.

const CUSTOMERS = ['Ada', 'Grace', 'Edsger', 'Barbara', 'Leslie', 'Tony']
const ITEMS = ['apple', 'pear', 'quince', 'plum', 'medlar']

const orders = Array.from({ length: 400 }, (_, number) => {
  const customer = CUSTOMERS[(number * 7) % CUSTOMERS.length]
  const order = { order: 4100 + number, customer, item: ITEMS[(number * 3) % ITEMS.length], count: 1 + number % 4 }
  return `${customer.toLowerCase()}:${JSON.stringify(order)}\n`
}).join('')

export async function takeScreenshots({ openPage, consoleUrl, produce, consume, dir }) {
  for (const topic of ['orders', 'payments', 'deliveries']) await produce(topic, orders, '-K:', '-H', 'source=shop')
  await consume('billing', 'orders', '-c', '250')
  await consume('warehouse', 'deliveries', '-e')
  await consume('kitchen', 'fruit', '-e')
  const light = await openPage(consoleUrl, { viewport: { width: 1000, height: 560 } })
  await light.getByText('Consumer group billing').waitFor()
  await light.waitForTimeout(6_000) // Rates appear after the second poll.
  await light.screenshot({ path: `${dir}/console-topics.png` })
  const dark = await openPage(consoleUrl + '#/topic/orders', { viewport: { width: 1000, height: 640 }, colorScheme: 'dark' })
  await dark.getByLabel('Text in key').fill('quince')
  await dark.getByRole('button', { name: 'Search', exact: true }).click()
  await dark.locator('summary', { hasText: 'quince' }).nth(1).click()
  await dark.getByText('Consumer group billing').waitFor()
  await dark.screenshot({ path: `${dir}/console-messages.png` })
}
