// Renders the page for the current path, and navigates without reloading.
function render() {
  const [, section, product] = location.pathname.split("/");
  document.querySelector("h1").textContent = section === "products" && product ? product : "All products";
}

const response = await fetch("/api/products");
for (const product of await response.json()) {
  const link = Object.assign(document.createElement("a"), { href: `/products/${product}`, textContent: product });
  link.addEventListener("click", (event) => {
    event.preventDefault();
    history.pushState(null, "", link.href);
    render();
  });
  document.querySelector("ul").appendChild(document.createElement("li")).append(link);
}
addEventListener("popstate", render);
render();
