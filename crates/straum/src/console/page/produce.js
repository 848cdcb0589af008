// The form that produces a message.
import { callApi, dropdown, element, field, onSubmit } from './common.js'

/** Creates the produce form for a topic. `onProduced` is called after each acknowledged message. */
export function produceForm(topic, partitionCount, onProduced) {
  const partitionOptions = Array.from({ length: partitionCount }, (_, index) => [String(index), String(index)])
  const status = element('p', { role: 'status' })
  const value = element('textarea', { name: 'value', rows: 4 })
  const tombstone = element('input', { type: 'checkbox', name: 'tombstone', onchange: () => { value.disabled = tombstone.checked } })
  const form = element('form', {},
    field('Key', element('input', { name: 'key', autocomplete: 'off' }), 'wide'),
    field('Partition', dropdown('partition', [['', 'Auto (by key)'], ...partitionOptions])),
    field('Value', value, 'full'),
    field('Headers (one "name: value" per line)', element('textarea', { name: 'headers', rows: 2 }), 'full'),
    element('button', { class: 'primary' }, 'Produce'),
    element('label', { class: 'checkbox' }, tombstone, 'Tombstone (a null value, which deletes the key in a compacted topic)'))
  onSubmit(form, status, async values => {
    const headers = values.headers.split('\n').filter(line => line.trim()).map(line => {
      const [name, ...rest] = line.split(':')
      return [name.trim(), rest.join(':').trim()]
    })
    const result = await callApi('produce', {
      topic, key: values.key || null, value: tombstone.checked ? null : values.value, headers,
      partition: values.partition === '' ? null : Number(values.partition),
    })
    status.textContent = `Produced to partition ${result.partition} at offset ${result.offset}.`
    await onProduced()
  })
  return element('div', {}, form, status)
}
