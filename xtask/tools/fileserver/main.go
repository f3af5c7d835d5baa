// fileserver serves the files of a directory as Go programs usually do it: what the gateway's rules for paths must hold for.
//
//	fileserver ADDRESS DIRECTORY
package main

import (
	"log"
	"net/http"
	"os"
)

func main() {
	log.Fatal(http.ListenAndServe(os.Args[1], http.FileServer(http.Dir(os.Args[2]))))
}
