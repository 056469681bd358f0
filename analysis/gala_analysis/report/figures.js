// Draws the figures of the page. Each <figure data-spec="NAME"> is drawn from the numbers of that name, which figures.py
// makes. Figures with the same axis ("time") share a cursor, and the part of the axis that is shown.
"use strict";
(() => {
  const specs = JSON.parse(document.getElementById("numbers").textContent);
  const shown = new Map(); // Of an axis: [from, to], where not all of it is.
  const figures = [];
  const PRINTED = 660, HALF = 315; // Pixels: the width of a page of paper within its margins, and of a half with its gap.
  const LOWER = 0.8; // On paper, so that three figures are on a page.
  const POINTS = 0.02; // Of an axis: what an arrow key moves the cursor by.

  const number = new Intl.NumberFormat("en", { maximumSignificantDigits: 4 });
  const text = (value) => (value == null ? "–" : number.format(value));
  const colour = (name) => `var(--${name})`;
  // Of a scale, whose colours are mixed from the page's own.
  const mixed = ({ range, ...scale }) => {
    const style = getComputedStyle(document.documentElement);
    const ends = range.map((name) => style.getPropertyValue(`--${name}`).trim());
    return { ...scale, type: "linear", range: ends, interpolate: "lab", clamp: true };
  };
  const element = (name, properties = {}, ...children) => {
    const made = Object.assign(document.createElement(name), properties);
    made.append(...children);
    return made;
  };
  const nearest = (xs, x) => d3.bisectCenter(xs, x);

  // What lies in the part that is shown, with one point more on either side, so that lines go to the edge.
  const within = (one, [from, to]) => {
    const begin = Math.max(d3.bisectLeft(one.x, from) - 1, 0);
    const end = d3.bisectRight(one.x, to) + 1;
    const cut = (values) => values && values.slice(begin, end);
    return { ...one, x: cut(one.x), y: cut(one.y), low: cut(one.low), high: cut(one.high) };
  };

  // Each kind gives what Plot.plot takes beside the axis, and the words for the cursor at [x, y].
  const kinds = {
    lines: {
      options(spec, part) {
        const visible = spec.series.filter((one) => !one.hidden).map((one) => within(one, part));
        const seams = visible
          .filter((one) => one.seams)
          .map((one) => Plot.ruleX(one.seams, { stroke: colour(one.colour), strokeDasharray: "1 3", clip: true }));
        if (spec.stacked) {
          const sums = new Map();
          for (const one of visible) {
            one.low = one.x.map((x) => sums.get(x) ?? 0);
            one.high = one.x.map((x, i) => one.low[i] + (one.y[i] ?? 0));
            one.x.forEach((x, i) => sums.set(x, one.high[i]));
          }
        }
        const bands = visible
          .filter((one) => one.low)
          .map((one) => {
            const how = { x: one.x, y1: one.low, y2: one.high, fill: colour(one.colour), clip: true };
            return Plot.areaY(one.x, { ...how, fillOpacity: spec.stacked ? 0.85 : 0.18 });
          });
        const lines = spec.stacked
          ? []
          : visible.map((one) => {
              const how = { stroke: colour(one.colour), strokeWidth: one.thin ? 1.1 : 2, strokeDasharray: one.dash };
              return Plot.lineY(one.x, { x: one.x, y: one.y, clip: true, ...how });
            });
        // A line through a single point would not show.
        const dots = visible
          .filter((one) => !spec.stacked && one.x.length === 1)
          .map((one) => Plot.dot(one.x, { x: one.x, y: one.y, fill: colour(one.colour) }));
        const scale = spec.log ? { type: "log", nice: true, ticks: 3, tickFormat: "~g" } : { zero: spec.zero, domain: spec.domain };
        // Plot would label a constant with six decimals.
        if (new Set(visible.flatMap((one) => one.y)).size === 1) scale.tickFormat = text;
        return { y: { label: spec.y, grid: true, ...scale }, marks: [bands, seams, lines, dots].flat() };
      },
      words(spec, x) {
        return spec.series.map((one) => (one.x.length ? text(one.y[nearest(one.x, x)]) : "–"));
      },
    },
    heat: {
      options(spec, part) {
        const bounds = { x1: spec.map[0], x2: spec.map[1], y1: -0.5, y2: spec.rows - 0.5 };
        const grid = { width: spec.columns, height: spec.rows, imageRendering: "pixelated", clip: true };
        return {
          y: { label: "rank", domain: [-0.5, spec.rows - 0.5], reverse: true, ...whole(spec.rows) },
          color: { ...mixed(spec.colours), unknown: "transparent" },
          marks: [Plot.frame({ stroke: colour("line") }), Plot.raster(spec.values, { ...bounds, ...grid, fill: (value) => value })],
        };
      },
      words(spec, x, y) {
        if (y == null) return [];
        const [begin, end] = spec.map, row = Math.min(Math.max(Math.round(y), 0), spec.rows - 1);
        const column = Math.floor(((x - begin) / (end - begin)) * spec.columns);
        const value = column < 0 || column >= spec.columns ? null : spec.values[row * spec.columns + column];
        return [`rank ${row}: ${text(value)} ${spec.unit}`];
      },
    },
    events: {
      options(spec) {
        const ranks = { y: "rank", x1: "from", x2: "to" };
        const room = (spec.height - 62) / spec.rows; // Pixels of a rank.
        const kinds = d3.groups(spec.events, (event) => event.kind).map(([kind, events]) => {
          const how = spec.kinds[kind];
          return [
            Plot.ruleY(events, { ...ranks, stroke: colour(how.colour), strokeWidth: Math.min(how.width, Math.max(room, 3)), strokeOpacity: 0.5, clip: true }),
            Plot.dot(events, {
              x: "from", y: "rank", symbol: how.symbol, r: 4, clip: true,
              fill: colour(how.colour), stroke: colour(how.colour), strokeWidth: 2, // A cross has no inside.
            }),
          ];
        });
        const tip = Plot.pointer({ x: "from", y: "rank", title: "words", maxRadius: 30 });
        return {
          y: { label: "rank", domain: [-0.5, spec.rows - 0.5], reverse: true, ...whole(spec.rows) },
          marks: [
            Plot.ruleY(spec.alive, { ...ranks, stroke: colour("faint"), strokeWidth: Math.min(1, room / 3), clip: true }),
            ...kinds.flat(),
            Plot.tip(spec.events, tip),
          ],
        };
      },
    },
    bars: {
      options(spec) {
        const sums = new Map();
        const bars = spec.series
          .filter((one) => !one.hidden)
          .map((one) => {
            const low = one.x.map((x) => sums.get(x) ?? 0);
            const high = one.x.map((x, i) => low[i] + (one.y[i] ?? 0));
            one.x.forEach((x, i) => sums.set(x, high[i]));
            const sides = { x1: one.x.map((x) => x - 0.42), x2: one.x.map((x) => x + 0.42), y1: low, y2: high };
            return Plot.rect(one.x, { ...sides, fill: colour(one.colour), fillOpacity: 0.85 });
          });
        return { x: whole(Math.floor(spec.to) + 1), y: { label: spec.y, grid: true, zero: true }, marks: bars };
      },
      words: (spec, x) => kinds.lines.words(spec, x),
    },
    dots: {
      options(spec) {
        const dots = spec.series
          .filter((one) => !one.hidden)
          .map((one) => Plot.dot(one.x, { x: one.x, y: spec.labels, fill: colour(one.colour), r: 4.5, fillOpacity: 0.85 }));
        // The first player is the one that is judged, so it lies on top.
        return { marginLeft: 136, y: { label: null, domain: spec.labels, grid: true }, marks: dots.reverse() };
      },
    },
    edges: {
      options(spec) {
        const sides = { x1: (e) => e[0] - 0.5, x2: (e) => e[0] + 0.5, y1: (e) => e[1] - 0.5, y2: (e) => e[1] + 0.5 };
        const title = ([from, to, age, staleness]) =>
          `from rank ${from} to ${to}\n${spec.colours.label}: ${text(age)}\n${spec.staleness}: ${text(staleness)}`;
        const ticks = whole(spec.rows);
        return {
          x: ticks,
          y: { label: "receiver", domain: [-0.5, spec.rows - 0.5], reverse: true, ...ticks },
          color: { ...mixed(spec.colours), unknown: colour("faint") },
          marks: [
            Plot.frame({ stroke: colour("line") }),
            Plot.rect(spec.edges, { ...sides, fill: (e) => e[2] }),
            Plot.tip(spec.edges, Plot.pointer({ x: (e) => e[0], y: (e) => e[1], title, maxRadius: 20 })),
          ],
        };
      },
    },
  };

  // An axis of ranks has its ticks at whole numbers.
  const whole = (count) => ({ ticks: d3.range(0, count, Math.max(1, d3.tickStep(0, count, 8))), tickFormat: "d" });

  class Figure {
    constructor(root) {
      this.spec = specs[root.dataset.spec];
      this.kind = kinds[this.spec.kind];
      this.axis = this.spec.axis;
      this.stage = element("div", { className: "stage" });
      this.legend = element("ul", { className: "legend" });
      this.head = element("div", { className: "head" }, this.legend);
      root.querySelector(".drawing").replaceChildren(this.head, this.stage);
      this.label = root.querySelector("figcaption").textContent.trim().replace(/\s+/g, " ");
      this.entries();
      if (this.kind.words) this.listen();
      if (this.spec.ranks) this.choice();
    }

    // The legend: what can be hidden, with its value at the cursor.
    entries() {
      const { series, colours } = this.spec;
      const value = () => element("output", { className: "value" });
      const entries = (series ?? []).map((one) => {
        const key = element("i", { className: one.dash ? "key dashed" : "key" });
        key.style.setProperty("--key", colour(one.colour));
        const button = element("button", { type: "button" }, key, one.name, value());
        button.setAttribute("aria-pressed", String(!one.hidden));
        button.addEventListener("click", () => {
          one.hidden = !one.hidden;
          button.setAttribute("aria-pressed", String(!one.hidden));
          this.draw();
        });
        return element("li", {}, button);
      });
      if (colours) {
        const ramp = Plot.legend({ color: mixed(colours), width: 220, marginLeft: 8, marginRight: 12 });
        entries.push(element("li", { className: "ramp" }, ramp), element("li", {}, value()));
      }
      for (const [kind, { colour: name, symbol }] of Object.entries(this.spec.kinds ?? {})) {
        const shape = d3.symbol(d3[`symbol${symbol[0].toUpperCase()}${symbol.slice(1)}`], 50);
        const key = d3.create("svg").attr("class", "mark").attr("viewBox", "-7 -7 14 14").attr("width", 14).attr("height", 14);
        key.append("path").attr("d", shape()).attr("fill", colour(name)).attr("stroke", colour(name)).attr("stroke-width", 2);
        entries.push(element("li", {}, key.node(), kind));
      }
      this.legend.replaceChildren(...entries);
      this.values = [...this.legend.querySelectorAll(".value")];
    }

    // Any rank may be looked at beside the others.
    choice() {
      const { ranks, series } = this.spec;
      const input = element("input", { type: "number", min: 0, max: ranks.y.length - 1, placeholder: "0" });
      const form = element("form", { className: "choice" }, element("label", {}, "Show rank ", input));
      form.append(element("button", { type: "submit" }, "Add"));
      form.addEventListener("submit", (event) => {
        event.preventDefault();
        const rank = input.valueAsNumber, name = `rank ${rank}`;
        if (!ranks.y[rank] || series.some((one) => one.name === name)) return;
        const taken = series.filter((one) => one.thin).length;
        series.push({ name, x: ranks.x, y: ranks.y[rank], colour: `c${1 + (taken % 6)}`, thin: true });
        input.value = "";
        this.entries();
        this.draw();
      });
      this.head.append(form);
    }

    get whole() {
      return [this.spec.from, this.spec.to];
    }

    draw(width = this.stage.clientWidth) {
      if (!width) return;
      const part = (this.axis && shown.get(this.axis)) ?? this.whole;
      const { x = {}, ...options } = this.kind.options(this.spec, part);
      const lower = document.documentElement.classList.contains("printed") ? LOWER : 1;
      const height = this.spec.square ? Math.min(width, 420) : lower * (this.spec.height ?? 240);
      const plot = Plot.plot({
        width: this.spec.square ? height + 20 : width,
        ...{ height, marginLeft: 52, marginRight: 18, marginTop: 26, marginBottom: 36 },
        x: { domain: part, label: this.spec.x, ...x },
        ariaLabel: this.label,
        ...options,
      });
      plot.setAttribute("role", "img");
      this.scales = { x: plot.scale("x"), y: plot.scale("y") };
      this.plot = plot;
      this.cursor = d3.select(plot).append("g").attr("class", "cursor");
      this.cursor.append("line").attr("y1", 26).attr("y2", height - 36);
      this.cursor.append("text").attr("y", 22).attr("text-anchor", "middle");
      this.area = d3.select(plot).append("rect").attr("class", "area").attr("y", 26).attr("height", height - 62).node();
      this.stage.replaceChildren(plot);
    }

    // Where a pointer is, in the axes' own numbers.
    place(event) {
      const box = this.plot.getBoundingClientRect();
      const scale = this.plot.viewBox.baseVal.width / box.width;
      const [left, right] = this.scales.x.range;
      const x = Math.min(Math.max((event.clientX - box.left) * scale, left), right);
      return [this.scales.x.invert(x), this.scales.y.invert((event.clientY - box.top) * scale)];
    }

    point(x, y) {
      if (!this.cursor) return;
      this.cursor.classed("on", x != null);
      if (x != null) this.cursor.attr("transform", `translate(${this.scales.x.apply(x)},0)`).select("text").text(text(x));
      const words = x == null ? [] : this.kind.words(this.spec, x, y);
      this.values.forEach((value, index) => (value.textContent = words[index] ?? ""));
      if (x != null) {
        this.stage.setAttribute("aria-valuenow", x);
        const names = this.spec.series?.map((one) => one.name) ?? [""];
        const said = words.map((word, index) => `${names[index]} ${word}`).join(", ");
        this.stage.setAttribute("aria-valuetext", `${this.spec.x} ${text(x)}: ${said}`);
      }
    }

    // The cursor, by pointer or keys; and what is shown of the axis, by a drag, + and -.
    listen() {
      const { stage } = this;
      const [least, most] = this.whole;
      Object.assign(stage, { tabIndex: 0, role: "slider", ariaLabel: this.label, ariaValueMin: least, ariaValueMax: most });
      stage.setAttribute("aria-valuenow", least);
      let begin = null, now = null, row = 0;
      const drag = (x) => {
        const [from, to] = [begin, x].sort((a, b) => a - b).map(this.scales.x.apply);
        d3.select(this.area).attr("x", from).attr("width", to - from);
        return to - from > 6;
      };
      stage.addEventListener("pointerdown", (event) => {
        if (event.button === 0 && this.axis) begin = this.place(event)[0];
      });
      stage.addEventListener("pointermove", (event) => {
        const [x, y] = this.place(event);
        now = x;
        together(this, (figure) => figure.point(x, figure === this ? y : null));
        if (begin !== null) drag(x);
      });
      stage.addEventListener("pointerup", (event) => {
        if (begin === null) return;
        const [x] = this.place(event);
        if (drag(x)) show(this, [begin, x].sort((a, b) => a - b));
        else d3.select(this.area).attr("width", 0);
        begin = null;
      });
      stage.addEventListener("pointerleave", () => {
        begin = null;
        d3.select(this.area).attr("width", 0);
        together(this, (figure) => figure.point(null));
      });
      stage.addEventListener("dblclick", () => show(this, null));
      stage.addEventListener("keydown", (event) => {
        const [from, to] = shown.get(this.axis) ?? this.whole;
        const step = { ArrowRight: 1, ArrowLeft: -1 }[event.key];
        const down = this.spec.rows && { ArrowDown: 1, ArrowUp: -1 }[event.key];
        const factor = { "+": 0.5, "-": 2 }[event.key];
        if (step || down) {
          now = Math.min(Math.max((now ?? from) + (step ?? 0) * POINTS * (to - from), from), to);
          row = Math.min(Math.max(row + (down || 0), 0), (this.spec.rows ?? 1) - 1);
          together(this, (figure) => figure.point(now, figure === this ? row : null));
        } else if (factor && this.axis) {
          const middle = now ?? (from + to) / 2, half = (factor * (to - from)) / 2;
          show(this, [Math.max(middle - half, least), Math.min(middle + half, most)]);
        } else if (event.key === "Escape") show(this, null);
        else return;
        event.preventDefault();
      });
    }
  }

  const together = (one, act) => figures.filter((f) => f === one || (one.axis && f.axis === one.axis && f.kind.words)).forEach(act);

  const reset = document.getElementById("whole");
  reset.addEventListener("click", () => {
    shown.clear();
    reset.hidden = true;
    figures.forEach((figure) => figure.draw());
  });
  const show = (one, part) => {
    if (!one.axis) return;
    if (part) shown.set(one.axis, part);
    else shown.delete(one.axis);
    reset.hidden = !shown.size;
    figures.filter((figure) => figure.axis === one.axis).forEach((figure) => figure.draw());
  };

  for (const root of document.querySelectorAll("figure[data-spec]")) figures.push(new Figure(root));
  // Figures are as wide as their place, whatever changes it.
  const resized = new ResizeObserver((entries) => {
    for (const { target } of entries) figures.find((figure) => figure.stage === target).draw();
  });
  figures.forEach((figure) => resized.observe(figure.stage));
  const recolour = () => figures.filter((figure) => figure.spec.colours).forEach((figure) => figure.entries());
  addEventListener("beforeprint", () => {
    resized.disconnect();
    document.documentElement.classList.add("printed");
    recolour();
    figures.forEach((figure) => figure.draw(figure.stage.closest(".pair") ? HALF : PRINTED));
  });
  addEventListener("afterprint", () => {
    document.documentElement.classList.remove("printed");
    recolour();
    figures.forEach((figure) => resized.observe(figure.stage));
  });
  matchMedia("(prefers-color-scheme: dark)").addEventListener("change", () => {
    recolour();
    figures.forEach((figure) => figure.draw());
  });
  document.documentElement.classList.add("drawn");
})();
