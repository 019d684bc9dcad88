// Draws the diagrams in the colours of the page's theme.
(() => {
    if (!document.querySelector(".mermaid")) return;
    const page = document.documentElement;
    const isDark = () => ["ayu", "coal", "navy"].some((theme) => page.classList.contains(theme));
    const drawnDark = isDark();
    mermaid.initialize({ startOnLoad: true, theme: drawnDark ? "dark" : "default" });
    // Mermaid replaces a diagram's text with the picture, so only a reload can draw it again.
    new MutationObserver(() => isDark() === drawnDark || location.reload()).observe(page, { attributeFilter: ["class"] });
})();
