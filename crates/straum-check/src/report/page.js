// Adds hover tooltips to the charts. The report is complete without this script.
"use strict";
(() => {
  const tooltip = document.getElementById("tooltip");
  const SVG = "http://www.w3.org/2000/svg";
  const formatValue = (value, unit) => {
    if (value === null) return "–";
    if (unit === "ms" && value >= 1000) return (value / 1000).toPrecision(3) + " s";
    const text = value >= 1000 ? Math.round(value).toLocaleString("en") : String(+value.toPrecision(3));
    return unit === "ms" ? text + " ms" : text + unit;
  };
  for (const svg of document.querySelectorAll("svg[data-series]")) {
    const chart = JSON.parse(svg.dataset.series);
    const count = chart.series[0][1].length;
    const cursor = svg.appendChild(document.createElementNS(SVG, "path"));
    cursor.setAttribute("class", "cursor");
    const leave = () => { tooltip.hidden = true; cursor.removeAttribute("d"); };
    svg.addEventListener("pointerleave", leave);
    svg.addEventListener("pointermove", (event) => {
      const box = svg.getBoundingClientRect();
      const x = (event.clientX - box.left) * chart.width / box.width;
      const fraction = (x - chart.left) / (chart.right - chart.left);
      if (fraction < 0 || fraction > 1) return leave();
      const bucket = Math.min(Math.floor(fraction * chart.end_s * 1000 / chart.bucket_ms), count - 1);
      cursor.setAttribute("d", `M${x} ${chart.top}V${chart.bottom}`);
      const lines = chart.series.map(([name, values]) => `${name}  ${formatValue(values[bucket], chart.unit)}`);
      tooltip.textContent = [`${(bucket * chart.bucket_ms / 1000).toFixed(2)} s`, ...lines].join("\n");
      tooltip.hidden = false;
      const left = Math.min(event.clientX + 14, innerWidth - tooltip.offsetWidth - 8);
      tooltip.style.transform = `translate(${left}px, ${event.clientY + 14}px)`;
    });
  }
})();
