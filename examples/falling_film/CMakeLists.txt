# cmake -S examples/falling_film -B build/film -DGalaSolver_DIR="$(gala-mpi --solver-dir)" && cmake --build build/film
cmake_minimum_required(VERSION 3.16)
project(falling_film LANGUAGES C Fortran)
if(NOT CMAKE_BUILD_TYPE)
  set(CMAKE_BUILD_TYPE Release)
endif()
find_package(GalaSolver REQUIRED)

add_executable(film film.f90)
target_link_libraries(film GalaSolver::fortran)
