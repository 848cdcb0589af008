// Takes screenshots of every page: light, dark and narrow.
import { brokers, openPage, screenshotDir, signIn } from './harness.mjs'

const VARIANTS = {
  light: { viewport: { width: 1280, height: 860 } },
  dark: { viewport: { width: 1280, height: 860 }, colorScheme: 'dark' },
  narrow: { viewport: { width: 390, height: 844 } },
}

export const PAGES = [
  'overview', 'topics', 'topic/orders', 'topic/shipments', 'topic/orders/consumers', 'topic/orders/partitions', 'topic/orders/configuration',
  'topic/orders/charts', 'groups', 'group/billing', 'cluster', 'users', 'acls', 'quotas',
]

/** Waits until a page shows its data. */
export async function visit(page, path) {
  await page.goto(`#/${path}`)
  await page.locator('main').locator('[role=table] tbody tr, .tabs + div canvas').first().waitFor()
}

export async function snapshot(page, name) {
  if (screenshotDir) await page.screenshot({ path: `${screenshotDir}/${name}.png` })
}

export async function takeScreenshots() {
  for (const [variant, options] of Object.entries(VARIANTS)) {
    const page = await signIn(await openPage(brokers[0], options))
    for (const path of PAGES) {
      await visit(page, path)
      if (/^topic\/\w+$/.test(path)) await page.locator('summary').nth(2).click()
      await page.waitForTimeout(500)
      await snapshot(page, `${variant}-${path.replaceAll('/', '-')}`)
    }
    await page.context().close()
  }
}
