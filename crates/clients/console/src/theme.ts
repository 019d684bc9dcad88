const THEME = "cirrus.theme";

/** Without a stored choice, the console follows the system. */
export function applyTheme(): void {
  document.documentElement.style.colorScheme = localStorage.getItem(THEME) ?? "";
}

export function toggleTheme(): void {
  const [system, other] = matchMedia("(prefers-color-scheme: dark)").matches ? ["dark", "light"] : ["light", "dark"];
  if ((localStorage.getItem(THEME) ?? system) === system) localStorage.setItem(THEME, other);
  else localStorage.removeItem(THEME);
  applyTheme();
}
