// Reads [{panel, results}] from stdin, with one Prometheus result per query. Prints each panel's items as [name, text, colour].
//
// Transformations, defaults, overrides, reducers, units and colours are the code of @grafana/data. That package lacks the data source, the
// list of field options and the panels, so `framesOf`, `OPTIONS` and `PANELS` model them.
globalThis.window = {};
globalThis.navigator ??= { languages: ["en"] };
const grafana = require("@grafana/data");
const { lastValueFrom } = require("rxjs");

const theme = grafana.createTheme();
const replaceVariables = (text) => text;
const isNumeric = (field) => field.type === "number";
const numberOf = (text) => Number(text.replace("Inf", "Infinity"));
const hexOf = (color) => grafana.colorManipulator.asHexString(theme.visualization.getColorByName(color)).toLowerCase();
const COLORS = new Map(["green", "yellow", "red", "blue", "purple", "text", "transparent"].map((name) => [hexOf(name), name]));
const colorName = (color) => COLORS.get(hexOf(color)) ?? color;

const OPTIONS = {
  unit: {},
  min: { shouldApply: isNumeric },
  max: { shouldApply: isNumeric },
  decimals: { shouldApply: isNumeric },
  displayName: { process: grafana.displayNameOverrideProcessor },
  color: {},
  mappings: {},
  thresholds: { defaultValue: { mode: "absolute", steps: [{ color: "green" }, { color: "red", value: 80 }] } },
  "custom.cellOptions": { isCustom: true, path: "cellOptions" },
};
grafana.standardFieldConfigEditorRegistry.setInit(() =>
  Object.entries(OPTIONS).map(([id, own]) => ({ id, path: id, process: (value) => value, shouldApply: () => true, ...own })),
);
grafana.standardTransformersRegistry.setInit(() =>
  [...new Set(Object.values(grafana.standardTransformers))].map((transformation) => ({ id: transformation.id, transformation })),
);
const plugin = new grafana.PanelPlugin(null).useFieldConfig();
plugin.meta = { name: "panel" };

function framesOf({ refId, format, legendFormat, expr }, result, numQueries) {
  const frame = (samples, labels, value) =>
    grafana.createDataFrame({
      refId,
      fields: [
        { name: "Time", type: "time", values: samples.map(([seconds]) => 1000 * seconds) },
        ...labels,
        { ...value, type: "number", values: samples.map(([, text]) => numberOf(text)) },
      ],
    });
  if (format === "table") {
    const names = [...new Set(result.flatMap(({ metric }) => Object.keys(metric).sort()))];
    const labels = names.map((name) => ({ name, type: "string", values: result.map(({ metric }) => metric[name] ?? "") }));
    return [frame(result.map(({ value }) => value), labels, { name: numQueries > 1 ? `Value #${refId}` : "Value" })];
  }
  return result.map(({ metric, value, values }) => {
    const config = { displayNameFromDS: legendFormat ? grafana.renderLegendFormat(legendFormat, metric) : expr };
    return frame(values ?? [value], [], { name: metric.__name__ ?? "Value", labels: metric, config });
  });
}

const item = (name, shown) => [name, grafana.formattedValueToString(shown), colorName(shown.color)];
const eachSeries = (data, show) =>
  data.flatMap((frame) => frame.fields.filter(isNumeric).flatMap((field) => show(grafana.getFieldDisplayName(field, frame, data), field)));
const reduced = (data, { options: { reduceOptions }, fieldConfig }) =>
  grafana.getFieldDisplayValues({ data, reduceOptions, fieldConfig, theme, replaceVariables }).map(({ display }) => display);

const PANELS = {
  stat: (data, panel) =>
    reduced(data, panel).map((shown) => item("", panel.options.textMode === "name" ? { ...shown, text: shown.title ?? "" } : shown)),
  bargauge: (data, panel) => reduced(data, panel).map((shown) => item(shown.title ?? "", shown)),
  // The legend, with the last value of each line.
  timeseries: (data) =>
    eachSeries(data, (name, field) => [item(name, { ...field.display(field.values.at(-1)), ...grafana.getFieldSeriesColor(field, theme) })]),
  // One item per change of state. When this panel merges values that are coloured by thresholds, it ignores the value mappings.
  "state-timeline": (data, { options }) =>
    eachSeries(data, (name, { values, config, display }) => {
      const byThreshold = (value) => ({ text: "threshold", color: grafana.getActiveThreshold(value, config.thresholds.steps).color });
      const show = options.mergeValues && config.color.mode === "thresholds" ? byThreshold : display;
      return values.filter((value, at) => value !== values[at - 1]).map((value) => item(name, show(value)));
    }),
  // The cells of the first frame, column by column.
  table: ([frame = { fields: [] }]) =>
    frame.fields.flatMap((field) =>
      Array.from(field.values, (value) => {
        const shown = field.display(value);
        return item(grafana.getFieldDisplayName(field, frame), field.config.custom.cellOptions ? shown : { ...shown, color: "text" });
      }),
    ),
  // This panel finds fields by their raw names, and appends its units verbatim. It ignores a frame without ids, unless it is "nodes".
  nodeGraph: (data, { options }) =>
    data.flatMap((frame) => {
      const column = (key) => frame.fields.find(({ name }) => name === grafana.NodeGraphDataFrameFieldNames[key])?.values;
      if (!column("id")) return frame.refId === "nodes" ? [["", "error", "red"]] : [];
      const unit = options[column("source") ? "edges" : "nodes"].mainStatUnit;
      return column("id").map((_, at) => {
        const name = column("source") ? `${column("source")[at]} to ${column("target")[at]}` : column("title")[at];
        const value = column("mainStat")?.[at];
        return [name, Number.isFinite(value) ? `${value.toFixed(2)} ${unit}` : "", "text"];
      });
    }),
};

async function display({ panel, results }) {
  const queried = panel.targets.flatMap((target, at) => framesOf(target, results[at], results.length));
  const data = await lastValueFrom(grafana.transformDataFrame(panel.transformations ?? [], queried));
  const settings = grafana.getPanelOptionsWithDefaults({ plugin, currentOptions: panel.options, currentFieldConfig: panel.fieldConfig });
  return PANELS[panel.type](grafana.applyFieldOverrides({ data, fieldConfig: settings.fieldConfig, theme, replaceVariables }), settings);
}

require("node:stream/consumers")
  .json(process.stdin)
  .then((panels) => Promise.all(panels.map(display)))
  .then((shown) => console.log(JSON.stringify(shown)));
