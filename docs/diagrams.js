// Mermaid shrinks a diagram to the width of the text, however small its labels become. This sets a limit, beyond which the diagram
// scrolls sideways (site.css). The theme hides each diagram in a closed shadow root, so a style sheet cannot do this.
(() => {
  const SCALE_MIN = 0.9; // of labels that have 14 px
  const initialize = mermaid.initialize;
  // With the default margins, four participants do not fit beside the menus.
  mermaid.initialize = (config) => initialize({ ...config, sequence: { ...config.sequence, diagramMarginX: 8 } });
  const render = mermaid.render;
  mermaid.render = async (...args) => {
    const result = await render(...args);
    const svg = result.svg.replace(/max-width: ?([\d.]+)px/, (rule, width) => `${rule}; min-width: ${width * SCALE_MIN}px`);
    return { ...result, svg };
  };
})();
