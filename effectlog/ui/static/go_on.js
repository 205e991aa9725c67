// Submits the next chunk of a bulk action automatically. Without JavaScript, the user clicks a button.
document.querySelector("form.go-on")?.requestSubmit();
