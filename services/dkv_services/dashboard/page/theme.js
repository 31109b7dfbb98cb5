// Apply the saved theme before the first paint, so that the page does not flash.
try {
  const theme = localStorage.getItem('dkv-theme')
  if (theme === 'light' || theme === 'dark') document.documentElement.dataset.theme = theme
} catch {
  // Without local storage, the page follows the system's theme.
}
