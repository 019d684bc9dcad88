import { useLayoutEffect, useRef, useState } from "preact/hooks";
import uPlot from "uplot";

// A canvas knows no variables, so these colours suit both themes.
const COLOURS = { blue: "#3b82f6", violet: "#a274f7", amber: "#d99017", red: "#ef4d5b" };
const AXIS = { stroke: "#78849a", font: "11px Inter, system-ui, sans-serif", ticks: { show: false } };
const HEIGHT = 140;

interface ChartProps {
  title: string;
  timesMs: number[];
  series: { label: string; colour: keyof typeof COLOURS; values: (number | null)[] }[];
  format: (value: number) => string;
}

/** The legend has the values under the pointer, or else the latest ones. */
export function Chart({ title, timesMs, series, format }: ChartProps) {
  const host = useRef<HTMLDivElement>(null);
  const plot = useRef<uPlot>(null);
  const [pointed, setPointed] = useState(-1);
  useLayoutEffect(() => {
    const element = host.current!;
    const options: uPlot.Options = {
      width: element.clientWidth,
      height: HEIGHT,
      ms: 1,
      legend: { show: false },
      cursor: { y: false, drag: { x: false } },
      scales: { y: { range: (_plot, _min, max) => [0, max * 1.15 || 1] } },
      axes: [
        { ...AXIS, size: 26, space: 80, grid: { show: false }, values: "{HH}:{mm}:{ss}" },
        { ...AXIS, size: 54, grid: { stroke: "#78849a26", width: 1 }, values: (_plot, ticks) => ticks.map(format) },
      ],
      series: [
        {},
        ...series.map(({ colour }) => ({
          stroke: COLOURS[colour],
          fill: `${COLOURS[colour]}18`,
          width: 1.5,
          points: { size: 3, show: false, filter: isolated },
        })),
      ],
      hooks: { setCursor: [({ cursor }) => setPointed(cursor.idx ?? -1)] },
    };
    const created = (plot.current = new uPlot(options, undefined, element));
    const observer = new ResizeObserver(() => created.setSize({ width: element.clientWidth, height: HEIGHT }));
    observer.observe(element);
    return () => {
      observer.disconnect();
      created.destroy();
    };
  }, []);
  useLayoutEffect(() => plot.current!.setData([timesMs, ...series.map(({ values }) => values)]), [timesMs, series]);
  return (
    <figure class="card chart" aria-label={title}>
      <figcaption>
        <h2>{title}</h2>
        <div class="row">
          {series.map(({ label, colour, values }) => {
            const value = values.at(pointed) ?? null;
            return (
              <span class="legend">
                <i style={{ background: COLOURS[colour] }} />
                {label} <strong>{value === null ? "–" : format(value)}</strong>
              </span>
            );
          })}
        </div>
      </figcaption>
      <div ref={host} aria-hidden="true" />
    </figure>
  );
}

/** A value between two gaps has no line, so it gets a point. */
function isolated(plot: uPlot, series: number): number[] {
  const values = Array.from<number | null | undefined>(plot.data[series] ?? []);
  return values.flatMap((value, index) => (value != null && values[index - 1] == null && values[index + 1] == null ? index : []));
}
