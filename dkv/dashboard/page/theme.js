// Set the colours that the user chose last, before anything is drawn, so that the page does not flash.
try {
  const chosen = localStorage.getItem('dkv-theme')
  if (chosen === 'light' || chosen === 'dark') document.documentElement.dataset.theme = chosen
} catch {
  // without storage the page uses the system's colours
}
